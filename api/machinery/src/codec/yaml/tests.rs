//! The expected values and messages are those of `sigs.k8s.io/yaml` 1.6 with go-yaml 2.4. The limits and the form of the output are our own.

use crate::codec::{DecodeError, Format, NESTING_DEPTH_MAX, decode, encode_as};
use serde_json::{Value, json};

fn value(text: &str) -> Value {
    decode(Format::Yaml, text.as_bytes()).expect(text).value
}

fn error(text: &str) -> DecodeError {
    decode(Format::Yaml, text.as_bytes()).map(drop).expect_err("the document is invalid")
}

#[test]
fn unquoted_scalars_have_the_types_of_go_yaml() {
    let numbers = "[08, 0189, 1_0.5, 1_, .5_0, +1, 0X1f, 0_x1, 0o17, -0b11, 0b-1, 18446744073709551615]";
    assert_eq!(value(numbers), json!([8, 189, 10.5, 1, 0.5, 1, 31, 1, 15, -3, -1, u64::MAX]));
    for text in ["12e34567", "nO", "nULL", "0x1FFFFFFFFFFFFFFFFF", "._5", "_1", "-inf", "2001-01-01", "1:30", "<<"] {
        assert_eq!(value(text), text);
    }
}

#[test]
fn a_whole_float_is_an_integer() {
    assert_eq!(value("[1.0, 1., 1e3, -2.5e1, 1e21]"), json!([1, 1, 1000, -25, 1e21]));
}

#[test]
fn a_tag_selects_the_type_of_a_scalar() {
    let text = "[!!float 1, !!str 1, ! 1, !own 1, !!int '1', !!null '', !!bool yes, !!binary aGk=, !!set {a}]";
    assert_eq!(value(text), json!([1, "1", "1", "1", 1, null, true, "hi", {"a": null}]));
}

#[test]
fn numeric_keys_become_names() {
    let text = "{0x10: a, 1.5: b, 1e6: c, 0.00001: d, 3.14159265358979: e, .inf: f}";
    assert_eq!(value(text), json!({"16": "a", "1.5": "b", "1e+06": "c", "1e-05": "d", "3.1415927": "e", ".inf": "f"}));
}

#[test]
fn a_block_of_text_without_a_final_line_break_gets_none() {
    assert_eq!(value("a: |\n  x"), json!({"a": "x"}));
    assert_eq!(value("a: |\n  x\n"), json!({"a": "x\n"}));
}

#[test]
fn a_merge_key_replaces_earlier_keys_and_prefers_its_first_map() {
    assert_eq!(value("{a: 1, <<: [{a: 2, b: 2}, {a: 3, b: 3, c: 3}], b: 4}"), json!({"a": 2, "b": 4, "c": 3}));
    assert_eq!(value("'<<': {a: 1}"), json!({"<<": {"a": 1}}));
    assert_eq!(value("[&k <<, {*k : {a: 1}}]"), json!(["<<", {"<<": {"a": 1}}]));
}

#[test]
fn an_alias_repeats_the_latest_anchor_with_the_aliases_in_it() {
    assert_eq!(value("[&a 1, &b [*a, &a [2]], *b, *a]"), json!([1, [1, [2]], [1, [2]], [2]]));
}

#[test]
fn a_document_without_content_is_null() {
    for text in ["", " \n", "# comment\n", "---\n"] {
        assert_eq!(value(text), Value::Null);
    }
}

#[test]
fn invalid_documents_get_the_messages_of_go_yaml() {
    for (text, message) in [
        ("*b", "unknown anchor 'b' referenced"),
        ("&a [*a]", "anchor 'a' value contains itself"),
        ("<<: 1", "map merge requires map or sequence of maps as the value"),
        ("<<: [[{a: 1}]]", "map merge requires map or sequence of maps as the value"),
        ("!!int x", "cannot decode !!str `x` as a !!int"),
        ("!!binary x", "!!binary value contains invalid base64 data"),
    ] {
        assert_eq!(error(text).to_string(), format!("yaml: {message}"));
    }
}

#[test]
fn values_without_a_form_in_json_are_rejected() {
    for text in [".inf", "[.nan]", "~: 1", "[1]: 1"] {
        assert!(matches!(error(text), DecodeError::Yaml(_)), "{text}");
    }
}

#[test]
fn yaml_may_be_as_deep_as_json_also_through_aliases() {
    let nested = |depth: usize, inner: &str| format!("{}{inner}{}", "[".repeat(depth), "]".repeat(depth));
    let through_alias = |depth: usize| format!("[&a {}, {}]", nested(60, "0"), nested(depth - 61, "*a"));
    for text in [nested(NESTING_DEPTH_MAX, "0"), through_alias(NESTING_DEPTH_MAX)] {
        value(&text);
    }
    for text in [nested(NESTING_DEPTH_MAX + 1, "0"), through_alias(NESTING_DEPTH_MAX + 1)] {
        assert_eq!(error(&text).to_string(), "yaml: exceeded max depth");
    }
}

/// go-yaml has other limits, or none.
#[test]
fn values_anchors_and_repetitions_are_limited() {
    let list = |item: &str, count: usize| format!("[{}]", item.repeat(count));
    for (text, message) in [
        (list("0,", 400_000), "document contains too many values"),
        (list("&a 0,", 10_001), "document contains too many values with anchors"),
        (format!("&a {}", list("0,", 100_000)), "document contains too many values with anchors"),
        (format!("[&a {}, {}]", list("0,", 100), list("*a,", 100)), "document contains excessive aliasing"),
        (format!("[&a {}, {}]", list("1234567890,", 50_000), list("*a,", 9)), "document contains excessive aliasing"),
    ] {
        assert_eq!(error(&text).to_string(), format!("yaml: {message}"));
    }
    assert_eq!(error(&format!("[&a {}, {}]", "x".repeat(1 << 20), list("*a,", 5))), DecodeError::TooLarge);
}

#[test]
fn repeated_text_counts_with_the_length_of_its_escapes_in_json() {
    let repeated = |character: &str| format!("[&a \"{}\", {}]", character.repeat(2_000), "*a,".repeat(1_000));
    value(&repeated("\\n"));
    assert_eq!(error(&repeated("\\a")), DecodeError::TooLarge);
}

#[test]
fn a_text_of_several_lines_keeps_no_spare_capacity() {
    let Value::Object(map) = value("? a\n  b c\n: d\n  e f\n") else { panic!("it is a map") };
    let Some((name, Value::String(text))) = map.into_iter().next() else { panic!("it has a text") };
    assert_eq!((&*name, name.capacity(), &*text, text.capacity()), ("a b c", 5, "d e f", 5));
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
fn yaml_may_have_long_comments() {
    let text = format!("data:\n{}  a: b\n", "  # comment\n".repeat(100));
    assert_eq!(decode(Format::Yaml, text.as_bytes()).unwrap().value, json!({"data": {"a": "b"}}));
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
fn large_yaml_may_have_keys_that_begin_with_punctuation() {
    let value = format!("{}[{}a]{}", "{b: ".repeat(10), "a,".repeat(30_000), "}".repeat(10));
    for key in ["/path", "$ref", ".file", "_private"] {
        assert!(decode(Format::Yaml, format!("{key}: {value}").as_bytes()).is_ok(), "{key}");
    }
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

#[test]
fn a_yaml_anchor_may_have_many_aliases() {
    for count in [100, 2_000] {
        let text = format!("a: &a {{team: x, tier: z}}\nb:\n{}", "- labels: *a\n".repeat(count));
        let value = decode(Format::Yaml, text.as_bytes()).unwrap().value;
        assert_eq!(value["b"][count - 1]["labels"], value["a"]);
    }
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

#[test]
fn a_yaml_text_that_begins_with_a_tab_is_quoted_for_go_clients() {
    assert_eq!(encode_as(Format::Yaml, &json!({"a": "\tb\nc"})), "a: \"\\tb\\nc\"\n");
}
