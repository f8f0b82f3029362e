//! Peak memory of decoding malicious bodies and patches, measured at the allocator. This program has only one test, because
//! the measurement covers the whole process.

use api_machinery::apply::{Author, Kind, Rejection, apply};
use api_machinery::cel::{Budget, EvalError, Program, Type, Val};
use api_machinery::codec::{self, DECODED_BYTES_MAX, DecodeError, Format, PROBLEMS_MAX};
use api_machinery::gvk::GroupVersionKind;
use api_machinery::patch::{Patch, PatchType};
use api_machinery::schema::{FieldValidation, Schema, decode_body, decode_protobuf};
use api_machinery::status::Status;
use api_machinery::structural;
use peak_alloc::PeakAlloc;
use serde_json::{Value, json};

#[global_allocator]
static ALLOCATOR: PeakAlloc = PeakAlloc;

/// The server's limit on request bodies.
const BODY_BYTES_MAX: usize = 3 * 1024 * 1024;

/// A list that grows briefly exists twice, and the YAML parser keeps parts of the document.
const PEAK_BYTES_MAX: usize = 3 * DECODED_BYTES_MAX + 4 * BODY_BYTES_MAX;

/// Runs `action` and returns the peak of its memory allocations.
fn peak<T>(action: impl FnOnce() -> T) -> (T, usize) {
    ALLOCATOR.reset_peak_usage();
    let before = ALLOCATOR.current_usage();
    let result = action();
    (result, ALLOCATOR.peak_usage() - before)
}

/// `head`, `item` repeated up to the size limit of a body, and `tail`.
fn filled(head: &str, item: &str, tail: &str) -> String {
    let count = (BODY_BYTES_MAX - head.len() - tail.len()) / item.len();
    format!("{head}{}{tail}", item.repeat(count))
}

/// YAML with a list of these items in 60 nested maps that have this key.
fn below_keys(key: &str, items: &str) -> String {
    format!("{}{{a: [{items}a]}}{}", format!("{{{key}: ").repeat(60), "}".repeat(60))
}

fn pod() -> GroupVersionKind {
    GroupVersionKind::new("", "v1", "Pod")
}

#[test]
fn decoding_bodies_and_patches_stays_within_the_memory_limit() {
    duplicates();
    nested_aliases();
    nested_anchors();
    bodies();
    protobuf();
    json_patches();
    errors();
    certificate_requests();
    matches_of_a_pattern();
    conflict_below_a_long_key();
    cron_schedules_with_many_separators();
}

/// Regression test: a body of 126 KiB used 134 MiB, because each duplicate was recorded with its whole path.
fn duplicates() {
    let body = format!("{{\"{}\":{{\"a\":0{}}}}}", "x".repeat(64 * 1024), ",\"a\":0".repeat(10_000));
    let (decoded, bytes) = peak(|| codec::decode(Format::Json, body.as_bytes()).expect("valid JSON"));
    assert_eq!(decoded.duplicates.len(), 1, "the same field is reported once");
    assert!(bytes < 2 * body.len(), "{bytes} bytes for a body of {}", body.len());

    let pairs: String = (0..10_000).map(|number| format!("\"{number}\":0,\"{number}\":0,")).collect();
    let body = format!("{{\"{}\":{{{pairs}\"a\":0}}}}", "x".repeat(64 * 1024));
    let (decoded, bytes) = peak(|| codec::decode(Format::Json, body.as_bytes()).expect("valid JSON"));
    assert_eq!(decoded.duplicates.len(), PROBLEMS_MAX);
    assert!(bytes < 16 * body.len(), "{bytes} bytes for a body of {}", body.len());
}

fn nested_aliases() {
    let levels: String = (1..20).map(|level| format!("- &a{level} [*a{0},*a{0}]\n", level - 1)).collect();
    let body = format!("- &a0 []\n{levels}");
    let (decoded, bytes) = peak(|| codec::decode(Format::Yaml, body.as_bytes()));
    assert!(matches!(decoded, Err(DecodeError::Yaml(_))));
    assert!(bytes < 4 * 1024 * 1024, "{bytes} bytes for a body of {}", body.len());
}

fn nested_anchors() {
    let anchors: String = (0..60).map(|level| format!("&a{level} [")).collect();
    let body = format!("{anchors}{}{}", "[],".repeat(10_000), "]".repeat(60));
    let ((), bytes) = peak(|| codec::decode(Format::Yaml, body.as_bytes()).map(drop).expect("valid YAML"));
    assert!(bytes < 4 * 1024 * 1024, "{bytes} bytes for a body of {}", body.len());
}

fn bodies() {
    let json = [
        filled("[0", ",0", "]"),
        filled("[[]", ",[]", "]"),
        filled("[[0]", ",[0]", "]"),
        filled("[{\"\":0}", ",{\"\":0}", "]"),
        filled("[\"\"", ",\"\"", "]"),
        filled("{\"a\":0", ",\"a\":0", "}"),
        format!("{{{}\"\":0}}", (0..300_000).map(|number| format!("\"{number}\":0,")).collect::<String>()),
    ];
    let yaml = [
        filled("", "- a: 0\n", ""),
        // serde-saphyr's decoder keeps the rest of the document after a key that is a number. Ours must not.
        filled("1: 0\nb:\n", "- a\n", ""),
        format!("{{1{}}}", (0..124_000).map(|number| format!(",a{number}")).collect::<String>()),
        format!("{{~{}}}", (0..124_000).map(|number| format!(",a{number}")).collect::<String>()),
        filled("a: b\n", "\t#\n", ""),
        format!("a:\n{}  b: {}", "#\n".repeat(100), below_keys("<<", &"a,".repeat(50_000))),
        // Nor may it keep a copy for each such key, or merge key, around a value.
        below_keys("1", &"a,".repeat(50_000)),
        below_keys("<<", &"a,".repeat(50_000)),
        // Tags and texts with escapes, also those that an alias or a directive repeats.
        format!("a: &a \"\\t{}\"\nb: {}", "x".repeat(16_000), below_keys("<<", &"*a ,".repeat(300))),
        below_keys("<<", &format!("\"\\t{}\",", "x".repeat(3_000_000))),
        format!("%TAG !t! {}\n--- {}", "x".repeat(1_000), below_keys("<<", &"!t!a a,".repeat(3_500))),
        {
            let handle = format!("!{}!", "t".repeat(1_000));
            let items = format!("{handle}a a,").repeat(100);
            format!("%TAG {handle} x\n---\na: &a [{items}]\n1: 0\n{}", "b: *a\n".repeat(1_200))
        },
        format!("a: &a {}\nb:\n{}", "x".repeat(16_000), "- *a\n".repeat(900)),
        format!("a: &a \"\\t{}\"\nb: {}", "x".repeat(1_000_000), below_keys("<<", "*a ,*a ,*a ,")),
        format!("a: &a \"\\t{}\"\nb: {}", "x".repeat(3_000_000), below_keys("*a ", "")),
        format!("a: &a {}\nb: {}", below_keys("b", &"a,".repeat(20_000)), "{<<: [*a ,*a ,*a ]}"),
    ];
    let bodies = json.iter().map(|body| (Format::Json, body)).chain(yaml.iter().map(|body| (Format::Yaml, body)));
    for (format, body) in bodies {
        let (decoded, bytes) = peak(|| codec::decode(format, body.as_bytes()).map(drop));
        let shown = &body[..body.len().min(20)];
        assert!(bytes < PEAK_BYTES_MAX, "{bytes} bytes for {format:?} {shown:?}: {decoded:?}");
    }
    let status = decode_body(Schema::built_in(), Format::Json, json[3].as_bytes(), &pod(), FieldValidation::Warn)
        .expect_err("too large");
    assert_eq!((status.code, status.reason.as_str()), (413, "RequestEntityTooLarge"));
    assert_eq!(codec::decode(Format::Json, json[3].as_bytes()), Err(DecodeError::TooLarge));
}

fn protobuf() {
    // A pod with many containers that contain only empty resources.
    let container: &[u8] = &[0x12, 2, 0x42, 0];
    let spec = container.repeat(BODY_BYTES_MAX / container.len());
    let field = |number: u8, content: &[u8]| {
        let (mut out, mut length) = (vec![number << 3 | 2], content.len());
        while length >= 0x80 {
            out.push(length as u8 | 0x80);
            length >>= 7;
        }
        out.push(length as u8);
        [out, content.to_vec()].concat()
    };
    let kind = [field(1, b"v1"), field(2, b"Pod")].concat();
    let body = [b"k8s\0".to_vec(), field(1, &kind), field(2, &field(2, &spec))].concat();
    let (rejected, bytes) =
        peak(|| decode_protobuf(Schema::built_in(), &body, &pod(), FieldValidation::Warn).map(drop));
    assert_eq!(rejected.map_err(|status| status.code), Err(413));
    assert!(bytes < PEAK_BYTES_MAX, "{bytes} bytes");
}

fn json_patches() {
    let item = json!({"a": 0});
    let original = json!({"list": vec![item; 10_000]});
    let copies: Vec<Value> =
        (0..30).map(|number| json!({"op": "copy", "from": "/list", "path": format!("/{number}")})).collect();
    let patch = Patch::parse(PatchType::Json, &codec::encode(&copies.into())).expect("a patch");
    let kind = GroupVersionKind::new("", "v1", "ConfigMap");
    let (rejected, bytes): (Result<Value, Status>, usize) =
        peak(|| patch.apply_unchecked(Schema::built_in(), &original, &kind));
    assert_eq!(rejected.map_err(|status| status.code), Err(422), "what is copied is larger in memory than as JSON");
    assert!(bytes < PEAK_BYTES_MAX, "{bytes} bytes");
}

fn errors() {
    let path = api_machinery::field::Path::root("metadata");
    let owners = vec![json!({"controller": true}); 30_000];
    let object = json!({"metadata": {"name": "a", "ownerReferences": owners}});
    let check = api_machinery::names::name_is_dns_subdomain;
    let (errors, bytes) = peak(|| api_machinery::meta::validate(&object, false, check, &path));
    assert!(!errors.is_empty());
    assert!(bytes < PEAK_BYTES_MAX, "{bytes} bytes of errors");
}

/// The extension `basicConstraints` consists of nested sequences.
fn certificate_requests() {
    let der = |tag: u8, parts: &[&[u8]]| {
        let content = parts.concat();
        let digits: Vec<u8> = content.len().to_be_bytes().into_iter().skip_while(|digit| *digit == 0).collect();
        let length = match content.len() {
            short @ ..0x80 => vec![short as u8],
            _ => [&[0x80 | digits.len() as u8], &digits[..]].concat(),
        };
        [vec![tag], length, content].concat()
    };
    let sequence = |parts: &[&[u8]]| der(0x30, parts);
    let nested = (0..48).fold(Vec::new(), |inner, _| sequence(&[&inner]));
    let (algorithm, bits) = (sequence(&[b"\x06\x03\x2b\x65\x70"]), der(0x03, &[&[0; 33]]));
    for copies in [0, 650, 20_000] {
        let extension = sequence(&[b"\x06\x03\x55\x1d\x13", &der(0x04, &[&sequence(&[&nested.repeat(copies)])])]);
        let extensions = der(0x31, &[&sequence(&[&extension])]);
        let attribute = sequence(&[b"\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x09\x0e", &extensions]);
        let key = sequence(&[&algorithm, &bits]);
        let info = sequence(&[b"\x02\x01\x00", &sequence(&[]), &key, &der(0xa0, &[&attribute])]);
        let request = sequence(&[&info, &algorithm, &bits]);
        let (parsed, bytes) = peak(|| api_machinery::certificates::parse_request(&request).map(drop));
        assert!(bytes < 1 << 20, "{bytes} bytes for a request of {}", request.len());
        assert_eq!(parsed.is_ok(), copies == 0, "{parsed:?}");
    }
}

/// The budget pays for one pass over the text, and for a thousand of its matches.
fn matches_of_a_pattern() {
    let program = Program::compile("text.findAll('')", &[("text", Type::String)]).expect("a valid expression");
    let text = "a".repeat(190_000);
    let (result, bytes) = peak(|| program.eval(&[Val::Str(&text)], &Budget::strict(20_000)).map(drop));
    assert_eq!(result, Err(EvalError::Budget));
    assert!(bytes < 1 << 20, "{bytes} bytes");
}

fn conflict_below_a_long_key() {
    let spec = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
    let root = json!({"type": "object", "properties": {"spec": spec}});
    let schema = &structural::schema(GroupVersionKind::new("a.io", "v1", "Thing"), &root);
    let definition = schema.kind("a.io", "v1", "Thing").expect("the kind of the schema");
    let api_version = "a.io/v1";
    let kind = Kind { schema, definition, api_version, other_versions: &[], reset: &[], shown_version: None };
    let author = |manager: &'static str| Author { manager, api_version, subresource: "", time: None };
    let key = "k".repeat(100_000);
    let [first, second] = [1, 2].map(|number| {
        let nested = (0..100).fold(json!(number), |inner, _| json!({"a": inner}));
        json!({"spec": {key.as_str(): nested}})
    });
    let live = apply(&kind, None, &first, &author("one"), false).expect("a valid configuration");
    let (result, bytes) = peak(|| apply(&kind, Some(&live), &second, &author("two"), false));
    assert!(matches!(result, Err(Rejection::Conflict(_))));
    assert!(bytes < 50 * key.len(), "{bytes} bytes");
}

fn cron_schedules_with_many_separators() {
    for separator in ["/", "-"] {
        let text = filled("", separator, " * * * *");
        let (parsed, bytes) = peak(|| api_machinery::cron::parse(&text));
        assert!(parsed.is_err() && bytes < 4 * text.len(), "{bytes} bytes");
    }
}
