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
        ["yaml: unmarshal errors:\n  line 4: key \"b\" already set in map\n  line 7: key \"c\" already set in map\n  \
            line 7: key \"a\" already set in map"]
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
fn the_deepest_object_can_be_in_a_table_in_yaml() {
    let object = format!("{}0{}", r#"{"a":"#.repeat(NESTING_DEPTH_MAX), "}".repeat(NESTING_DEPTH_MAX));
    decode(Format::Json, object.as_bytes()).unwrap();
    let table = format!(r#"{{"kind":"Table","rows":[{{"object":{object}}}]}}"#);
    let whole = json_to_yaml(table.as_bytes()).unwrap();
    let pieces: Result<Vec<_>, _> = YamlList::new(table.into(), "rows").unwrap().collect();
    assert_eq!(pieces.unwrap().concat(), whole);
}
