//! Decoding and encoding of valid and invalid bodies.

use super::*;
use serde_json::json;

fn json_error(body: &str) -> String {
    decode(Format::Json, body.as_bytes()).unwrap_err().to_string()
}

#[test]
fn invalid_json_is_rejected_with_gos_error_message() {
    let cases = [
        ("", "unexpected end of JSON input"),
        ("{", "unexpected end of JSON input"),
        ("x", "invalid character 'x' looking for beginning of value"),
        ("{x", "invalid character 'x' looking for beginning of object key string"),
        ("{\"a\" 1}", "invalid character '1' after object key"),
        ("{\"a\":1 \"b\"}", "invalid character '\"' after object key:value pair"),
        ("{\"a\":1,}", "invalid character '}' looking for beginning of object key string"),
        ("[1 2]", "invalid character '2' after array element"),
        ("[1,]", "invalid character ']' looking for beginning of value"),
        ("{} {}", "invalid character '{' after top-level value"),
        ("tru!", "invalid character '!' in literal true (expecting 'e')"),
        ("\"a\nb\"", "invalid character '\\n' in string literal"),
        (r#""\x""#, "invalid character 'x' in string escape code"),
        (r#""\u12g4""#, "invalid character 'g' in \\u hexadecimal character escape"),
        ("-x", "invalid character 'x' in numeric literal"),
        ("1.x", "invalid character 'x' after decimal point in numeric literal"),
        ("1e,", "invalid character ',' in exponent of numeric literal"),
        ("01", "invalid character '1' after top-level value"),
    ];
    for (body, want) in cases {
        assert_eq!(json_error(body), format!("couldn't get version/kind; json parse error: {want}"), "{body}");
    }
}

#[test]
fn nesting_is_bounded_in_both_formats() {
    let nested = |depth: usize| format!("{}{}", "[".repeat(depth), "]".repeat(depth));
    assert!(decode(Format::Json, nested(NESTING_DEPTH_MAX).as_bytes()).is_ok());
    assert_eq!(
        decode(Format::Json, nested(100_000).as_bytes()).unwrap_err(),
        DecodeError::UnsupportedJson("exceeded max depth".into())
    );
    assert!(decode(Format::Json, format!("[1e999,{}", nested(100_000)).as_bytes()).is_err());
    assert!(decode(Format::Yaml, nested(60).as_bytes()).is_ok());
    assert!(decode(Format::Yaml, nested(10_000).as_bytes()).is_err());
}

#[test]
fn deep_json_after_an_unsupported_value_is_no_syntax_error() {
    let deep = "[".repeat(NESTING_DEPTH_MAX) + &"]".repeat(NESTING_DEPTH_MAX);
    for value in ["1e999", r#""\ud83d""#] {
        let error = decode(Format::Json, format!("[{value},{deep}]").as_bytes()).unwrap_err();
        assert_eq!(error, DecodeError::UnsupportedJson("exceeded max depth".into()), "{value}");
    }
}

#[test]
fn yaml_bombs_are_rejected_and_invalid_utf8_is_handled_as_in_kube_apiserver() {
    let mut bomb = "a0: &a0 [x,x,x,x,x,x,x,x,x,x]\n".to_owned();
    for level in 1..9 {
        let items = vec![format!("*a{}", level - 1); 10].join(",");
        bomb.push_str(&format!("a{level}: &a{level} [{items}]\n"));
    }
    assert!(decode(Format::Yaml, bomb.as_bytes()).is_err());
    let long = format!("a: &a {}\nb: [{}]\n", "x".repeat(1 << 20), vec!["*a"; 900].join(","));
    assert!(decode(Format::Yaml, long.as_bytes()).is_err());
    assert!(decode(Format::Yaml, b"a: b: c").unwrap_err().to_string().starts_with("yaml: line 1"));
    assert_eq!(decode(Format::Json, b"{\"a\":\"\xff\"}").unwrap().value, json!({"a": "\u{fffd}"}), "as Go reads it");
    assert!(decode(Format::Yaml, b"a: \xff").is_err());
}

#[test]
fn the_copies_of_nested_yaml_anchors_are_limited() {
    let is_accepted = |levels: usize| {
        let anchors: Vec<String> = (0..levels).map(|level| format!("&a{level} [")).collect();
        let text = format!("a: {}{}[]{}\n", anchors.concat(), "[],".repeat(10_000), "]".repeat(levels));
        decode(Format::Yaml, text.as_bytes()).is_ok()
    };
    assert!(is_accepted(1));
    assert!(!is_accepted(10));
}

#[test]
fn yaml_may_have_long_comments() {
    let text = format!("data:\n{}  a: b\n", "  # comment\n".repeat(100));
    assert_eq!(decode(Format::Yaml, text.as_bytes()).unwrap().value, json!({"data": {"a": "b"}}));
}

#[test]
fn yaml_aliases_and_merge_keys_are_expanded() {
    let text = "base: &base {a: b, c: d}\ncopy: *base\nmerged:\n  <<: *base\n  c: e\nlist: [&one 1, *one]\n";
    assert_eq!(
        decode(Format::Yaml, text.as_bytes()).unwrap().value,
        json!({"base": {"a": "b", "c": "d"}, "copy": {"a": "b", "c": "d"}, "merged": {"a": "b", "c": "e"}, "list": [1, 1]})
    );
    assert!(decode(Format::Yaml, b"a: *nothing").is_err());
}

#[test]
fn a_yaml_alias_may_repeat_a_long_text() {
    let text = format!("a: &a\n  file: |\n{}b: *a\nc:\n  <<: *a\n", "    a line\n".repeat(10_000));
    let decoded = decode(Format::Yaml, text.as_bytes()).unwrap();
    let data = json!({"file": "a line\n".repeat(10_000)});
    assert_eq!(decoded.value, json!({"a": data, "b": data, "c": data}));
    assert!(decoded.memory_bytes > 3 * 70_000, "each copy counts");
}

/// The parser copies the prefix for each value with the tag.
#[test]
fn a_long_prefix_for_yaml_tags_is_rejected() {
    for (bytes, is_accepted) in [(10, true), (2000, false)] {
        let text = format!("%TAG !e! tag:{}:\n---\na: b\n", "x".repeat(bytes));
        assert_eq!(decode(Format::Yaml, text.as_bytes()).is_ok(), is_accepted, "{bytes}");
    }
}

#[test]
fn a_yaml_anchor_may_have_many_aliases() {
    for count in [100, 2_000] {
        let text = format!("a: &a {{team: x, tier: z}}\nb:\n{}", "- labels: *a\n".repeat(count));
        let value = decode(Format::Yaml, text.as_bytes()).unwrap().value;
        assert_eq!(value["b"][count - 1]["labels"], value["a"]);
    }
}

// proves: AM-26
#[test]
fn yaml_and_json_decode_to_the_same_value_and_yaml_round_trips() {
    let yaml = "kind: ConfigMap\nmetadata:\n  labels: {a: 'true', b: \"1\"}\ndata:\n  x: |\n    one\n    two\nnum: 3\nf: 1.5\nt: true\nz: null\n1: k\n";
    let value = decode(Format::Yaml, yaml.as_bytes()).unwrap().value;
    let want = json!({"kind": "ConfigMap", "metadata": {"labels": {"a": "true", "b": "1"}},
        "data": {"x": "one\ntwo\n"}, "num": 3, "f": 1.5, "t": true, "z": null, "1": "k"});
    assert_eq!(value, want);
    assert_eq!(decode(Format::Json, &encode(&want)).unwrap().value, want);
    let hard = json!({"a": ["", "true", "yes", "1", "1e3", "null", "~", "- x", "a: b", "#x", "é\n\ttab", " lead", "0x1F",
        "multi\nline\n", "trail ", "'", "\"", "on", "2020-01-01", "=", "<<", "!x", "%", "@", "`", "a #b", "\u{1}"],
        "e": {}, "l": [], "n": [[], {}, [[1]]], "true": 1, "yes": 1, "1": 1, "": 1, "a: b": 1});
    for value in [want, hard] {
        let text = encode_as(Format::Yaml, &value);
        assert_eq!(decode(Format::Yaml, &text).unwrap().value, value, "{}", String::from_utf8_lossy(&text));
    }
}

#[test]
fn the_indentation_of_yaml_is_limited() {
    let inner = json!({"numbers": vec![0; 1000], "texts": ["a, b", "two\nlines\n", "true"]});
    let in_maps = (0..34).fold(inner.clone(), |value, _| json!({"a": value, "z": 1}));
    let in_lists = (0..34).fold(inner, |value, _| json!([value, 1]));
    for value in [in_maps, in_lists] {
        let text = encode_as(Format::Yaml, &value);
        assert!(text.len() < 10_000, "{} bytes", text.len());
        assert_eq!(decode(Format::Yaml, &text).unwrap().value, value, "{}", String::from_utf8_lossy(&text));
    }
}

#[test]
fn a_long_string_is_not_folded_in_yaml() {
    let words = "word ".repeat(40) + "end";
    assert_eq!(encode_as(Format::Yaml, &json!({ "message": words })), format!("message: {words}\n"));
}

// proves: AM-11
#[test]
fn duplicate_fields_are_found_with_their_paths() {
    let decoded = decode(Format::Json, br#"{"a":1,"s":{"c":[{"n":1},{"n":1,"n":2}],"x":1,"x":2},"a":3}"#).unwrap();
    assert_eq!(decoded.value, json!({"a": 3, "s": {"c": [{"n": 1}, {"n": 2}], "x": 2}}));
    assert_eq!(
        decoded.duplicates,
        ["duplicate field \"s.c[1].n\"", "duplicate field \"s.x\"", "duplicate field \"a\"",]
    );
    let decoded = decode(Format::Yaml, b"a: 1\ns:\n  b: 1\n  b: 2\n  1: x\na:\n- {c: 1, c: 2}\n").unwrap();
    assert_eq!(decoded.value, json!({"a": [{"c": 2}], "s": {"b": 2, "1": "x"}}));
    assert_eq!(
        decoded.duplicates,
        ["yaml: unmarshal errors:\n  line 4: key \"b\" already set in map\n  line 6: key \"a\" already set in map\n  \
            line 7: key \"c\" already set in map"]
    );
}

#[test]
fn at_most_a_hundred_distinct_duplicates_are_reported() {
    let decoded = decode(Format::Json, br#"{"b":{"x":1,"x":2,"x":3},"b":{"x":1,"x":2},"a":1,"a":2}"#).unwrap();
    let found = ["b.x", "b", "a"].map(|path| format!("duplicate field \"{path}\""));
    assert_eq!(decoded.duplicates, found, "in the order of the document");
    let many: String = (0..500).map(|number| format!("\"{number}\":1,\"{number}\":2,")).collect();
    let decoded = decode(Format::Json, format!("{{{many}\"a\":1}}").as_bytes()).unwrap();
    assert_eq!(decoded.duplicates.len(), PROBLEMS_MAX);
    let many = "a: 1\n".repeat(500);
    let decoded = decode(Format::Yaml, many.as_bytes()).unwrap();
    assert_eq!(decoded.duplicates[0].lines().count(), 1 + PROBLEMS_MAX);
}

#[test]
fn long_names_in_the_path_of_a_duplicate_are_truncated() {
    let body = format!("{{\"{}\":{{\"a\":1,\"a\":2}}}}", "é".repeat(100_000));
    let decoded = decode(Format::Json, body.as_bytes()).unwrap();
    assert!(decoded.duplicates[0].len() < 400 && decoded.duplicates[0].ends_with("é....a\""));
}

#[test]
fn only_the_first_yaml_document_is_read() {
    let cases = [
        ("a: 1\n---\nb: [\n", json!({"a": 1})),
        ("# c\n---\na: 1\n...\nb: [\n", json!({"a": 1})),
        ("  # c\n---\na: 1\n", json!({"a": 1})),
        ("\u{feff}# c\n---\na: 1\n", json!({"a": 1})),
        ("%YAML 1.2\n--- {a: 1}\n", json!({"a": 1})),
        ("a: |\n  x\n  ---\n  y\n", json!({"a": "x\n---\ny\n"})),
        ("a: ---b\n", json!({"a": "---b"})),
    ];
    for (text, wanted) in cases {
        assert_eq!(decode(Format::Yaml, text.as_bytes()).expect(text).value, wanted, "{text}");
    }
}

#[test]
fn an_unrecognized_body_is_summarized() {
    let message = |body: &[u8]| unrecognized("ConfigMap", &decode(Format::Json, body).unwrap_err(), body);
    let head = "the object provided is unrecognized (must be of type ConfigMap): couldn't get version/kind; json parse error: ";
    assert_eq!(message(b""), format!("{head}unexpected end of JSON input (<empty>)"));
    assert_eq!(message(b"xy"), format!("{head}invalid character 'x' looking for beginning of value (7879)"));
    assert_eq!(
        message(br#"{"kind":"ConfigMap","apiVersion":"v1""#),
        format!("{head}unexpected end of JSON input ({{\"kind\":\"ConfigMap\",\"apiVersio ...)")
    );
}

#[test]
fn a_resource_version_is_spliced_without_parsing() {
    let cases = [
        json!({"apiVersion": "v1", "data": {"a": "b"}, "kind": "ConfigMap", "metadata": {"name": "x", "resourceVersion": "9"}}),
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {}}),
        json!({"kind": "ConfigMap"}),
        json!({"metadata": {"name": "x"}, "status": {}}),
    ];
    for object in cases {
        let (bytes, point) = encode_with_splice_point(&object);
        assert!(!decode_json(&bytes).unwrap()["metadata"].as_object().unwrap().contains_key("resourceVersion"));
        let spliced = splice(&bytes, point, 42);
        let mut want = object.clone();
        crate::meta::set_resource_version(&mut want, "42");
        assert_eq!(decode_json(&spliced).unwrap(), want);
    }
    let (bytes, point) =
        encode_with_splice_point(&json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "x"}}));
    assert_eq!(
        &splice(&bytes, point, 7)[..],
        br#"{"kind":"Pod","apiVersion":"v1","metadata":{"resourceVersion":"7","name":"x"}}"#
    );
}

#[test]
fn every_decode_is_counted() {
    let before = decodes();
    decode_json(b"{}").unwrap();
    assert!(decodes() > before);
}

#[test]
fn floats_keep_their_value() {
    assert_eq!(decode_json(b"9.949999999960001e20").unwrap().as_f64(), Some(9.949999999960001e20));
}

#[test]
fn an_empty_map_that_can_get_defaults_counts_as_a_map_with_a_field() {
    let bytes = |value: Value| decode(Format::Json, &encode(&value)).unwrap().memory_bytes;
    assert!(bytes(json!({"httpGet": {}})) > bytes(json!({"httpGet": 0})) + 500);
    assert_eq!(bytes(json!({".": {}, "f:name": {}})), bytes(json!({".": 0, "f:name": 0})));
}

fn maps(count: usize) -> Vec<u8> {
    format!("[{}{{}}]", "{},".repeat(count)).into()
}

#[test]
fn a_response_may_need_more_memory_than_a_request_unless_it_has_grown_much() {
    assert!(decode_response(&maps(60_000), &maps(60_000)).is_ok());
    assert_eq!(decode_response(&maps(60_000), &maps(20_000)).err(), Some(DecodeError::TooLarge));
}

#[test]
fn a_long_request_does_not_lift_the_memory_limit_of_its_response() {
    let request = encode(&json!("x".repeat(200_000)));
    assert_eq!(decode_response(&maps(60_000), &request).err(), Some(DecodeError::TooLarge));
}

#[test]
fn the_documents_of_one_body_share_the_limit_of_examined_duplicates() {
    let body = format!(r#"{{"a":0{}}}"#, r#","a":0"#.repeat(1_000));
    let budget = Budget::of_request();
    let reported = || super::json::decode(body.as_bytes(), &budget).unwrap().duplicates.len();
    assert_eq!([reported(), reported()], [1, 0]);
}

#[test]
fn large_yaml_may_have_keys_that_begin_with_punctuation() {
    let value = format!("{}[{}a]{}", "{b: ".repeat(10), "a,".repeat(30_000), "}".repeat(10));
    for key in ["/path", "$ref", ".file", "_private"] {
        assert!(decode(Format::Yaml, format!("{key}: {value}").as_bytes()).is_ok(), "{key}");
    }
}

#[test]
fn a_value_is_measured_as_by_its_decoder() {
    let wide: Value = (0..100).map(|number| (number.to_string(), vec!["text"; number])).collect();
    let value = json!({"wide": wide, "deep": {"": {"": [1, true]}}, "f:leaf": {}});
    assert_eq!(memory_bytes(&value), decode_stored(&encode(&value)).unwrap().memory_bytes);
}

#[test]
fn messages_about_duplicates_count_toward_the_memory_of_a_body() {
    let pairs: String = (0..PROBLEMS_MAX).map(|number| format!(r#""{number}":0,"{number}":0,"#)).collect();
    let parent = format!(r#"{{"{}":"#, "x".repeat(300));
    let body = format!(r#"{}{{{pairs}"a":0}}{}"#, parent.repeat(50), "}".repeat(50));
    let decoded = decode(Format::Json, body.as_bytes()).unwrap();
    let message_bytes: usize = decoded.duplicates.iter().map(String::len).sum();
    assert!(decoded.memory_bytes > message_bytes, "{} bytes counted, {message_bytes} kept", decoded.memory_bytes);
}

#[test]
fn the_name_of_a_field_counts_before_its_value_is_decoded() {
    let limit = budget::Budget::of(100);
    let findings = build::Findings::new(&limit);
    let without_value = format!("{{\"{}\":", "a".repeat(200));
    let mut parser = serde_json::Deserializer::from_str(&without_value);
    assert!(serde::de::DeserializeSeed::deserialize(findings.seed(), &mut parser).is_err());
    assert_eq!(findings.stopped(), Some(build::Stop::Memory));
}

#[test]
fn the_deepest_object_can_be_in_a_table_in_yaml() {
    let object = format!("{}0{}", r#"{"a":"#.repeat(NESTING_DEPTH_MAX), "}".repeat(NESTING_DEPTH_MAX));
    decode(Format::Json, object.as_bytes()).unwrap();
    let table = format!(r#"{{"kind":"Table","rows":[{{"object":{object}}}]}}"#);
    let whole = json_to_yaml(table.as_bytes()).unwrap();
    let pieces: Result<Vec<_>, _> = YamlList::new(table.into(), "rows").unwrap().collect();
    assert_eq!(pieces.unwrap().concat(), whole);
}

#[test]
fn a_duplicate_yaml_key_is_reported_in_one_short_line() {
    let body = format!("a: &k \"x{}\"\nb: {{{}}}\n", r"\n  ".repeat(5000), "*k : 1, ".repeat(11));
    let decoded = decode(Format::Yaml, body.as_bytes()).unwrap();
    let lines: Vec<&str> = decoded.duplicates[0].lines().skip(1).collect();
    assert_eq!(lines.len(), 10);
    assert!(lines.iter().all(|line| line.len() < 500 && line.contains(r#"key "x\n  \n"#)), "{lines:?}");
}

#[test]
fn a_yaml_integer_with_a_leading_zero_is_octal() {
    let decoded = decode(Format::Yaml, b"[0400, 0644, 0, 00, -010, '0400']").unwrap().value;
    assert_eq!(decoded, json!([256, 420, 0, 0, -8, "0400"]));
    assert_eq!(decode(Format::Yaml, &encode_as(Format::Yaml, &decoded)).unwrap().value, decoded);
}

#[test]
fn a_yaml_integer_of_more_than_64_bits_is_a_float() {
    let decoded = decode(Format::Yaml, b"[100000000000000000000, -100000000000000000000]").unwrap().value;
    assert_eq!(decoded, json!([1e20, -1e20]));
}

#[test]
fn an_unquoted_yaml_key_can_be_a_boolean() {
    let decoded = decode(Format::Yaml, b"{on: 1, n: 2, 'y': 3}").unwrap().value;
    assert_eq!(decoded, json!({"true": 1, "false": 2, "y": 3}));
    let quoted = json!({"on": 1, "y": "no"});
    assert_eq!(decode(Format::Yaml, &encode_as(Format::Yaml, &quoted)).unwrap().value, quoted);
}

#[test]
fn a_yaml_text_that_begins_with_a_tab_is_quoted_for_go_clients() {
    assert_eq!(encode_as(Format::Yaml, &json!({"a": "\tb\nc"})), "a: \"\\tb\\nc\"\n");
}
