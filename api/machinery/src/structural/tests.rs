use super::*;
use crate::codec::{self, Format};
use serde_json::json;

/// Parses YAML in which `x-` stands for `x-kubernetes-`.
fn yaml(text: &str) -> Value {
    codec::decode(Format::Yaml, text.replace("x-", "x-kubernetes-").as_bytes()).unwrap().value
}

/// The schema of a resource with the field `f`.
fn with_field(schema: &str) -> Value {
    json!({"type": "object", "properties": {"f": yaml(schema)}})
}

/// The errors of a value of `f`.
fn errors(schema: &str, new: &str, old: Option<&str>) -> String {
    let (schema, object) = (with_field(schema), |text: &str| yaml(&format!("f: {text}")));
    assert_eq!(check(&schema, &Path::root("s")).aggregate(), None);
    Node::root(&schema).validate(&object(new), old.map(object).as_ref()).aggregate().unwrap_or_default()
}

// proves: EX-01
#[test]
fn unknown_fields_are_pruned_unless_the_schema_keeps_them() {
    let root =
        Node::root(&with_field("{type: object, x-preserve-unknown-fields: true, properties: {known: {type: object}}}"));
    let mut object = yaml("{kind: K, metadata: {name: a, b: 1}, other: 1, f: {kept: {a: null}, known: {c: 1}}}");
    let unknown = root.prune(&mut object).unwrap();
    assert_eq!(unknown, ["f.known.c", "metadata.b", "other"].map(|path| format!("unknown field \"{path}\"")));
    assert_eq!(object, yaml("{kind: K, metadata: {name: a}, f: {kept: {a: null}, known: {}}}"));
    assert!(root.prune(&mut yaml("{metadata: {labels: 1}}")).is_err());
}

// proves: EX-02
#[test]
fn nulls_are_kept_defaulted_or_removed() {
    let fields =
        "a: {nullable: true, default: 1}, b: {default: 2}, c: {}, d: {default: {}, properties: {e: {default: 3}}}";
    let root = Node::root(&yaml(&format!("properties: {{{fields}}}")));
    let mut object = yaml("{a: null, b: null, c: null}");
    root.prune(&mut object).unwrap();
    root.set_defaults(&mut object);
    assert_eq!(object, yaml("{a: null, b: 2, d: {e: 3}}"));
}

#[test]
fn a_long_list_multiplies_neither_defaults_nor_constraints_without_limit() {
    let root = Node::root(&json!({"items": {"properties": {"a": {"default": "a".repeat(100_000)}}}}));
    let mut list = Value::from(vec![json!({}); 1_000]);
    assert!(!root.set_defaults(&mut list));
    assert!(crate::value::encoded_bytes(&list) < 4_000_000);
    let root = Node::root(&json!({"items": {"enum": vec![0; 10_000]}}));
    assert!(root.validate(&vec![0; 10_000].into(), None).aggregate().unwrap().contains("too many steps"));
}

#[test]
fn the_cost_of_a_format_does_not_depend_on_its_spelling() {
    let text = json!("/a".repeat(30_000));
    for (format, is_brief) in [("byte", true), ("uri", false), ("u-ri", false)] {
        let root = Node::root(&json!({"properties": {"f": {"type": "string", "format": format}}}));
        let errors = root.validate_briefly(Scope::Object, &json!({"f": text}), None);
        assert_eq!(errors.is_some(), is_brief, "{format}");
    }
}

// proves: EX-04
#[test]
fn values_are_checked_against_their_schema() {
    let keyed = "{type: array, x-list-type: map, x-list-map-keys: [k], \
                 items: {type: object, required: [k], properties: {k: {type: string}}}}";
    let embedded = "{type: object, x-embedded-resource: true, x-preserve-unknown-fields: true}";
    for (schema, valid, invalid, error) in [
        ("{type: integer}", "1", "1.5", r#"f: Invalid value: "number": f in body must be of type integer: "number""#),
        ("{type: number, minimum: 1, exclusiveMinimum: true}", "2", "1", "f in body should be greater than 1"),
        ("{type: number, multipleOf: 0.1}", "0.3", "0.35", "should be a multiple of 0.1"),
        ("{type: integer, format: int32}", "7", "3000000000", "with format int32"),
        ("{type: string, maxLength: 2}", "ää", "abc", "f: Too long"),
        (r"{type: string, pattern: '^\w+$'}", "a", "ä", r"should match '^\w+$'"),
        ("{type: string, enum: [a]}", "a", "b", r#"Unsupported value: "b": supported values: "a""#),
        ("{type: string, format: date-time}", "'2020-01-02T03:04:05.6+01:00'", "noon", "of type date-time"),
        ("{type: string, format: cidr}", "10.0.0.0/8", "10.0.0.0/33", "of type cidr"),
        ("{type: string, format: duration}", "3 days", "soon", "of type duration"),
        ("{type: string, format: isbn}", "0-8044-2957-X", "0-8044-2957-1", "of type isbn"),
        ("{type: integer, oneOf: [{minimum: 1}, {maximum: 2}]}", "3", "2", "Found 2 valid alternatives"),
        ("{type: integer, not: {enum: [1]}}", "2", "1", "must not validate the schema (not)"),
        ("{x-int-or-string: true, anyOf: [{type: integer}, {type: string}]}", "5%", "true", "integer,string"),
        ("{type: array, x-list-type: set, items: {type: integer}}", "[1, 2]", "[1, 1]", "f[1]: Duplicate value: 1"),
        (keyed, "[{k: a}, {k: b}]", "[{k: a}, {k: a}]", r#"f[1]: Duplicate value: {"k":"a"}"#),
        (keyed, "[]", "[{}]", "f[0].k: Required value"),
        (embedded, "{apiVersion: v1, kind: Pod}", "{apiVersion: v1}", "f.kind: Required value"),
    ] {
        assert_eq!(errors(schema, valid, None), "", "{schema}");
        let found = errors(schema, invalid, None);
        assert!(found.contains(error), "{schema}: {found}");
        assert_eq!(errors(schema, invalid, Some(invalid)), "", "unchanged values are not checked");
    }
}

#[test]
fn no_value_or_default_satisfies_a_negative_maximum_size() {
    for (schema, value, error) in [
        ("type: string, maxLength: -1", "a", "Too long: value is too long"),
        ("type: array, items: {type: string}, maxItems: -1", "[a]", "Too many: 1: has too many items"),
        ("type: object, maxProperties: -1", "{}", "Too many: 0: has too many items"),
    ] {
        assert_eq!(errors(&format!("{{{schema}}}"), value, None), format!("f: {error}"));
        let with_default = with_field(&format!("{{{schema}, default: {value}}}"));
        let found = check(&with_default, &Path::root("s")).aggregate().unwrap_or_default();
        assert!(found.contains(error), "{schema}: {found}");
    }
}

#[test]
fn a_list_that_already_has_duplicates_can_be_changed() {
    let schema = "{type: array, x-list-type: set, items: {type: integer}}";
    assert_eq!(errors(schema, "[1, 1, 2]", Some("[1, 1]")), "");
    assert!(errors(schema, "[1, 1, 2]", Some("[1, 2]")).contains("f[1]: Duplicate value: 1"));
}

#[test]
fn each_old_item_is_compared_with_at_most_one_new_item() {
    let list = Node::root(&yaml("{x-list-type: map, x-list-map-keys: [k], items: {type: object}}"));
    let old = yaml("[{k: a, v: 1}, {k: b, v: 2}, {k: b, v: 3}]");
    let new = yaml("[{k: b}, {k: a}, {k: a}, {k: b}, {k: b}]");
    let mut found = Vec::new();
    list.children(&At::Root, &new, Some(&old), &mut |_, _, _, old| found.push(old.and_then(|old| old["v"].as_i64())));
    assert_eq!(found, [Some(2), Some(1), None, Some(3), None]);
}

#[test]
fn a_new_duplicate_cannot_skip_transition_rules() {
    let is_valid = |rule: &str, new: &str| {
        let fields = json!({"k": {"type": "string"}, "v": {"type": "integer", VALIDATIONS: [{"rule": rule}]}});
        let item = json!({"type": "object", "properties": fields});
        let list = Node::root(&json!({"type": "array", LIST_TYPE: "map", LIST_MAP_KEYS: ["k"], "items": item}));
        list.validate(&yaml(new), Some(&yaml("[{k: a, v: 1}, {k: b}, {k: b}]"))).is_empty()
    };
    assert!(!is_valid("self == oldSelf", "[{k: a, v: 1}, {k: a, v: 2}]"));
    assert!(is_valid("self == oldSelf", "[{k: a, v: 1}, {k: b}, {k: b}, {k: c, v: 2}]"));
    assert!(is_valid("self > 0", "[{k: a, v: 1}, {k: a, v: 2}]"));
}

#[test]
fn old_duplicates_in_one_list_allow_new_ones_in_another() {
    let schema = "{type: object, additionalProperties: {type: array, x-list-type: set, items: {type: integer}}}";
    assert_eq!(errors(schema, "{a: [1, 1], b: [2, 2]}", Some("{a: [1, 1]}")), "");
    assert!(errors(schema, "{a: [1], b: [2, 2]}", Some("{a: [1]}")).contains("Duplicate value: 2"));
}

// proves: EX-03
#[test]
fn rules_see_old_values_and_spare_unchanged_ones() {
    let schema = "
        type: array
        x-list-type: map
        x-list-map-keys: [k]
        items:
          type: object
          required: [k]
          properties: {k: {type: string}, v: {type: integer, x-validations: [{rule: self >= oldSelf}]}}
          x-validations: [{rule: self.v < 9, fieldPath: .v, reason: FieldValueForbidden, messageExpression: self.k}]";
    assert_eq!(errors(schema, "[{k: a, v: 9}]", None), "f[0].v: Forbidden: a");
    let old = Some("[{k: a, v: 9}, {k: b, v: 2}]");
    assert_eq!(errors(schema, "[{k: b, v: 3}, {k: a, v: 9}]", old), "");
    assert_eq!(errors(schema, "[{k: b, v: 1}]", old), "f[0].v: Invalid value: 1: failed rule: self >= oldSelf");
    assert!(errors(schema, "[{v: 9}]", None).contains("some validation rules were not checked"));
    let pairs = "{type: array, maxItems: 1500, items: {type: integer}, \
                 x-validations: [{rule: 'self.all(a, self.all(b, a == b))'}]}";
    assert!(errors(pairs, &format!("{:?}", [0; 1_500]), None).contains("call cost exceeds limit"));
}

// proves: EX-01
#[test]
fn invalid_schemas_are_rejected() {
    let list = |rest: &str| format!("{{type: array, items: {{type: integer{rest}}}");
    for (schema, error) in [
        ("{}", "s.properties[f].type: Required value: must not be empty for specified object fields"),
        ("{type: array}", "items: Required value"),
        ("{type: string, $ref: a}", "$ref is not supported"),
        ("{type: string, pattern: '('}", "must be a valid regular expression"),
        ("{type: string, anyOf: [{type: string}]}", "anyOf[0].type: Forbidden: must be empty to be structural"),
        ("{type: string, default: 1}", "default in body must be of type string"),
        ("{type: object, default: {a: 1}}", "must not have unknown fields"),
        ("{type: object, x-validations: [{rule: self.z > 0}]}", "undefined field 'z'"),
        ("{type: integer, x-validations: [{rule: self}]}", "must evaluate to a bool"),
        (&list("}, x-list-type: map"), "must not be empty if"),
        (&list(", x-validations: [{rule: self == oldSelf}]}"), "uncorrelatable"),
        (&list("}, x-validations: [{rule: 'self.all(a, self.all(b, a == b))'}]"), "exceeds budget"),
        (
            &format!("{{type: array, items: {}}}", list("}, x-validations: [{rule: 'self.all(a, a > 0)'}]")),
            "exceeds budget",
        ),
    ] {
        let found = check(&with_field(schema), &Path::root("s")).aggregate().unwrap_or_default();
        assert!(found.contains(error), "{schema}: {found}");
    }
}

#[test]
fn a_default_within_a_map_is_checked_only_when_an_object_gets_it() {
    let values = "{type: object, properties: {a: {type: string, enum: [b], default: c}}}";
    let map = format!("{{type: object, additionalProperties: {values}}}");
    assert_eq!(errors(&map, "{k: {a: b}}", None), "");
    let (root, mut object) = (Node::root(&with_field(&map)), yaml("f: {k: {}}"));
    root.set_defaults(&mut object);
    assert!(root.validate(&object, None).aggregate().unwrap().contains("Unsupported value"));
}

#[test]
fn a_pattern_may_repeat_a_class_of_unicode() {
    assert_eq!(errors(r"{type: string, pattern: '^[\p{L}\p{Z}\p{N}]{1,256}$'}", "ä 1", None), "");
}

#[test]
fn the_patterns_of_a_new_schema_share_a_limit_for_their_compilation() {
    let schema = |count: usize, class: &str| {
        let field = |index: usize| json!({"type": "string", "pattern": format!("(?i){index}|{}", class.repeat(64))});
        let fields: Value = (0..count).map(|index| (format!("f{index}"), field(index))).collect();
        json!({"type": "object", "properties": fields})
    };
    // This character is charged like a large class, but compiles quickly.
    let (few, many) = (schema(7, r"\x{100}"), schema(8, r"\x{100}"));
    assert_eq!(check(&few, &Path::root("s")).aggregate(), None);
    for costly in [&many, &schema(1, r"\p{Any}")] {
        let message = check(costly, &Path::root("s")).aggregate().unwrap_or_default();
        assert!(message.contains("take too long to compile"), "{message}");
    }
    let stored = Node::root(&many);
    assert_eq!(stored.validate(&json!({"f7": "7"}), None).aggregate(), None);
}

#[test]
fn the_regular_expressions_in_the_rules_of_new_schemas_share_a_limit() {
    // This pattern is charged more than an eighth of the limit, but compiles quickly.
    let costly = format!("r'(?i)a|{}'", r"\x{100}".repeat(64));
    let in_rule = json!({"rule": format!("self.matches({costly})")});
    let in_message = json!({"rule": "true", "messageExpression": format!("self.find({costly})")});
    for rule in [in_rule, in_message] {
        let schema = |count: usize| {
            let text = json!({"type": "string", VALIDATIONS: vec![&rule; count]});
            json!({"type": "object", "properties": {"f": text}})
        };
        let mut limits = Limits::default();
        assert_eq!(check_within(&schema(1), &Path::root("s"), &mut limits).aggregate(), None);
        let second = check_within(&schema(7), &Path::root("s"), &mut limits).aggregate().unwrap_or_default();
        assert!(second.contains("take too long to compile"), "{second}");
        let stored = Node::root(&schema(8));
        assert_eq!(stored.validate(&json!({"f": "a"}), None).aggregate(), None);
    }
}

#[test]
fn the_defaults_of_new_schemas_share_their_limits() {
    // Each of these fields is charged a little more than half of a limit, but is validated quickly.
    let list =
        json!({"type": "array", "items": {"type": "integer", "enum": vec![0; 10_000]}, "default": vec![0; 1_100]});
    let rule = json!({"rule": format!("self.matches('^[{}]')", "a".repeat(3_600))});
    let text = json!({"type": "string", VALIDATIONS: vec![rule; 6], "default": "a".repeat(10_000)});
    for (costly, error) in [(list, "too many steps"), (text, "running out of cost budget")] {
        let (schema, mut limits) = (json!({"type": "object", "properties": {"f": costly}}), Limits::default());
        assert_eq!(check_within(&schema, &Path::root("s"), &mut limits).aggregate(), None);
        let second = check_within(&schema, &Path::root("s"), &mut limits).aggregate().unwrap_or_default();
        assert!(second.contains(error), "{error}: {second}");
    }
}

#[test]
fn the_end_of_the_year_9999_is_a_valid_time() {
    let schema =
        r#"{type: string, format: date-time, x-validations: [{rule: "self > timestamp('2000-01-01T00:00:00Z')"}]}"#;
    assert_eq!(errors(schema, "'9999-12-31T23:59:59Z'", None), "");
    assert!(errors(schema, "'9999-12-32T23:59:59Z'", None).contains("of type date-time"));
}

#[test]
fn a_string_of_a_wrong_length_is_not_searched_for_the_pattern() {
    let schema = "{type: string, minLength: 2, maxLength: 3, pattern: a}";
    for (value, is_searched) in [("b", false), ("bb", true), ("bbb", true), ("bbbb", false)] {
        let found = errors(schema, value, None);
        assert!(!found.is_empty() && found.contains("should match") == is_searched, "{found}");
    }
}

#[test]
fn a_search_for_a_long_repetition_is_not_brief() {
    let object = json!({"f": "a".repeat(1000)});
    for (pattern, is_brief) in [("^a{1,1000}$", true), ("b{1000}", false)] {
        let root = Node::root(&with_field(&format!("{{type: string, pattern: '{pattern}'}}")));
        // Compiles the pattern.
        root.validate(&object, None);
        assert_eq!(root.validate_briefly(Scope::Object, &object, None).is_some(), is_brief, "{pattern}");
    }
}

#[test]
fn the_first_use_of_a_pattern_is_not_brief() {
    for schema in ["{type: string, pattern: a}", "{type: string, anyOf: [{pattern: a}, {maxLength: 5}]}"] {
        let (root, object) = (Node::root(&with_field(schema)), json!({"f": "a"}));
        assert!(root.validate_briefly(Scope::Object, &json!({}), None).is_some());
        assert!(root.validate_briefly(Scope::Object, &object, None).is_none(), "{schema}");
        assert!(root.validate(&object, None).is_empty());
        assert!(root.validate_briefly(Scope::Object, &object, None).is_some(), "{schema}");
    }
}

#[test]
fn paths_in_a_custom_object_truncate_long_keys() {
    let resource = "{type: object, x-embedded-resource: true, properties: {a: {type: string}}}";
    let root = Node::root(&with_field(&format!("{{type: object, additionalProperties: {resource}}}")));
    let mut object = json!({"f": {"k".repeat(100_000): {"b": 1, "metadata": {"c": 1}}}});
    let unknown = root.prune(&mut object).unwrap();
    assert_eq!(unknown.len(), 2);
    assert!(unknown.iter().all(|message| message.len() < 1_000));
    let missing_kind = root.validate(&object, None).aggregate().unwrap();
    assert!(missing_kind.len() < 2_000 && missing_kind.contains("kkk...].kind"));
}

#[test]
fn formats_accept_the_same_strings_as_in_cel() {
    for (format, text, is_valid) in [
        ("uri", "https://a:1/b?c", true),
        ("uri", "*", true),
        ("uri", "http://a:b/", false),
        ("uri", "/%zz", false),
        ("byte", "YR==", true),
        ("byte", "", false),
        ("uuid", "01234567-89ab0123-456789abcdef0123", true),
        ("uuid", "0-123456789ab0123456789abcdef0123", false),
        ("uuid3", "01234567-89ab-3123-c567-89abcdef0123", true),
        ("uuid4", "01234567-89ab-4123-B567-89abcdef0123", true),
        ("uuid4", "01234567-89ab-4123-c567-89abcdef0123", false),
        ("uuid5", "0123456789ab5123856789abcdef0123", true),
        ("uuid5", "0123456789ab5123756789abcdef0123", false),
        ("date", "2024-02-29", true),
        ("date", "2023-02-29", false),
    ] {
        let found = errors(&format!("{{type: string, format: {format}}}"), &format!("'{text}'"), None);
        assert_eq!(found.is_empty(), is_valid, "{format} {text}: {found}");
    }
    let with_rule = r#"{type: string, format: byte, x-validations: [{rule: "self == b'a'"}]}"#;
    assert_eq!(errors(with_rule, "'YR=='", None), "");
}

fn accepts(schema: &Value, value: &Value) -> bool {
    Node::root(&json!({"properties": {"f": schema}})).validate(&json!({"f": value}), None).is_empty()
}

#[test]
fn formats_accept_the_same_strings_as_in_kube_apiserver() {
    let cases: &[(&str, &[&str], &[&str])] = &[
        ("email", &["a@b", "ä+1@b_c", r#""a,\"b"@c"#], &["a,b@c", "a\r\nBcc: b@c", "a@b@c", "a..b@c", r#"""@c"#]),
        ("email", &["A. (b) \"c\" <d@e>", " <a@b> ", "a@b (c (d))"], &["a@b>", "<a@b", "a b@c", "a@b (c", "(a) <b@c>"]),
        ("email", &["a@[::1]", "team: a@b;"], &["a@[b]", "team: a@b, c@d;", "team:;", ""]),
        ("hostname", &["a", "1", "a-b", "ab-c.de", "☃.net"], &["10.0.0.1", "ab-c", "a.b", "a.b1", "a-.de", "a.de."]),
        ("date-time", &["2020-01-01t00:00:00,1234567891z"], &["2016-12-31T23:59:60Z", "2020-01-01T00:00:00.Z"]),
        ("date-time", &["2020-01-01T00:00:00+99:99"], &["2020-01-01T24:00:00Z", "2020-01-01T00:00:00"]),
        ("duration", &["-0", "1\td", "1d!"], &["1\u{a0}d", "1wee\u{212a}", "99999999999999999999d"]),
        ("cidr", &["::00001/64", "::ffff:01.0.0.0/120"], &["::10000/64"]),
        ("ipv4", &["::ffff:01.2.3.4"], &["::1"]),
        ("mac", &["00005e005301"], &["00005e0053"]),
        ("rgbcolor", &["rgb(0, 10, 255)"], &["rgb(01,2,3)", "rgb(1,\u{a0}2,3)"]),
        ("isbn10", &["0-8044\t2957-X "], &["0-8044.2957-X"]),
        ("creditcard", &["4111.1111.1111.1111", "378282246310005"], &["0000000000000000", "4111111111111112"]),
    ];
    for (format, valid, invalid) in cases {
        let schema = json!({"type": "string", "format": format});
        for text in valid.iter().chain(invalid.iter()) {
            assert_eq!(accepts(&schema, &json!(text)), valid.contains(text), "{format} {text:?}");
        }
    }
}

#[test]
fn numbers_and_nulls_are_checked_as_in_kube_apiserver() {
    let large = 1_i64 << 53;
    for (schema, valid, invalid) in [
        (json!({"type": "number", "format": "float"}), json!(3.4028235e38), json!(-3.5e38)),
        (json!({"type": "integer", "maximum": large}), json!(large), json!(large + 1)),
        (json!({"type": "integer", "minimum": large, "exclusiveMinimum": true}), json!(large + 1), json!(large)),
        (json!({"type": "integer", "multipleOf": 2}), json!(large + 2), json!(large + 1)),
        (json!({"type": "number", "multipleOf": 0.1}), json!(0.30000000001), json!(1e30)),
        (json!({"type": "number", "minimum": 1.5}), json!(1), json!(1.25)),
        (json!({"multipleOf": -2}), json!("a"), json!(4)),
        (json!({"type": "string", "nullable": true, "enum": ["a", null]}), json!("a"), Value::Null),
        (json!({"type": "string", "nullable": true, "allOf": [{"enum": ["a"]}]}), Value::Null, json!("b")),
    ] {
        assert!(accepts(&schema, &valid), "{schema}");
        assert!(!accepts(&schema, &invalid), "{schema}");
    }
}

#[test]
fn a_rule_fails_if_it_reads_an_unparsable_timestamp() {
    let time = json!({"type": "string", "format": "date-time"});
    let map = json!({"type": "object", "additionalProperties": time});
    let list = json!({"type": "array", "items": time});
    // The format allows lower case, but Go's parser does not.
    let (good, bad) = ("2020-01-01T00:00:00Z", "2020-01-01t00:00:00z");
    for (schema, rule, value, is_valid) in [
        (&time, "self != TIME", json!(bad), false),
        (&time, "self != TIME || true", json!(bad), true),
        (&time, "self == TIME", json!("2020-01-01T01:00:00,0000000009+00:60"), true),
        (&map, "self[?'a'] != optional.of(TIME)", json!({"a": bad}), false),
        (&map, "self.all(key, key == 'a')", json!({"a": bad}), true),
        (&list, "self.all(one, one != TIME)", json!([bad]), false),
        (&list, "!(TIME in self)", json!([bad]), false),
        (&list, "!sets.contains(self, [TIME])", json!([bad]), false),
        (&map, "'a' in self", json!({"a": bad}), false),
        (&list, "TIME in self", json!([bad, good]), true),
    ] {
        let mut schema = schema.clone();
        schema[VALIDATIONS] = json!([{"rule": rule.replace("TIME", &format!("timestamp('{good}')"))}]);
        assert_eq!(accepts(&schema, &value), is_valid, "{rule}");
    }
}

#[test]
fn the_names_and_defaults_of_list_keys_are_limited() {
    let long = "a".repeat(600);
    for (name, default, is_valid) in
        [("group", "gateway.networking.k8s.io", true), ("group", long.as_str(), false), (long.as_str(), "a", false)]
    {
        let item = json!({"type": "object", "properties": {name: {"type": "string", "default": default}}});
        let list = json!({"type": "array", LIST_TYPE: "map", LIST_MAP_KEYS: [name], "items": item});
        let found = check(&json!({"type": "object", "properties": {"f": list}}), &Path::root("s"));
        assert_eq!(found.is_empty(), is_valid, "{found:?}");
    }
}

#[test]
fn the_metadata_of_an_embedded_resource_may_have_a_default() {
    for (is_embedded, default, is_valid) in
        [(true, "{labels: {a: b}}", true), (true, "{labels: 1}", false), (false, "{labels: {a: b}}", false)]
    {
        let fields = format!("{{metadata: {{type: object, default: {default}}}}}");
        let schema = with_field(&format!("{{type: object, x-embedded-resource: {is_embedded}, properties: {fields}}}"));
        let found = check(&schema, &Path::root("s")).aggregate();
        assert_eq!(found.is_none(), is_valid, "{schema}: {found:?}");
    }
}

#[test]
fn a_wrong_type_in_embedded_metadata_is_reported_with_its_path() {
    let root = Node::root(&with_field("{type: object, x-embedded-resource: true, x-preserve-unknown-fields: true}"));
    let error = root.prune(&mut yaml("{f: {metadata: {name: 1}}}")).unwrap_err();
    assert!(error.starts_with("f.metadata: Invalid value: "), "{error}");
}
