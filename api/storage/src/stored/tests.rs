use super::*;
use serde_json::json;

fn stored(value: &Value, revision: i64) -> Arc<Stored> {
    let pods = Resource::new("", "v1", "pods", "Pod", true);
    let envelope = envelope::encode(value, &[], 1).unwrap();
    let key = pods.key(Some("default"), "web").unwrap();
    Stored::new(&pods, pods.prefix().len(), key, (envelope, KeyId::NONE), revision).unwrap()
}

fn pod() -> Value {
    json!({"kind": "Pod", "apiVersion": "v1", "metadata": {"name": "web"}, "spec": {}})
}

#[test]
fn the_resource_version_is_spliced_into_the_metadata() {
    let json = stored(&pod(), 42).to_json();
    assert_eq!(json, r#"{"kind":"Pod","apiVersion":"v1","metadata":{"resourceVersion":"42","name":"web"},"spec":{}}"#);
    assert!(json.len() <= stored(&pod(), i64::MAX).json_bytes_max());
    let empty = stored(&json!({"kind": "Pod", "metadata": {}}), 7).to_json();
    assert_eq!(empty, r#"{"kind":"Pod","metadata":{"resourceVersion":"7"}}"#);
}

#[test]
fn name_and_namespace_come_from_the_key() {
    let object = stored(&pod(), 1);
    assert_eq!((object.namespace(), object.name()), (Some("default"), "web"));
    assert_eq!((object.field("metadata.namespace"), object.field("metadata.name")), (Some("default"), Some("web")));
    let nodes = Resource::new("", "v1", "nodes", "Node", false);
    let envelope = envelope::encode(&pod(), &[], 1).unwrap();
    let (key, envelope) = (nodes.key(None, "n1").unwrap(), (envelope, KeyId::NONE));
    let node = Stored::new(&nodes, nodes.prefix().len(), key, envelope, 1).unwrap();
    assert_eq!((node.namespace(), node.name(), node.field("metadata.namespace")), (None, "n1", Some("")));
}

#[test]
fn a_derived_encoding_is_made_once() {
    const ROW: EncodingKey = EncodingKey("row");
    let object = stored(&pod(), 1);
    let first = object.encoded(ROW, |object| object.name().to_owned().into());
    let second = object.encoded(ROW, |_| panic!("made twice"));
    assert_eq!(first.as_ptr(), second.as_ptr());
    assert_eq!(object.encoded(EncodingKey("other"), |_| "x".into()), "x");
}

#[test]
fn threads_that_ask_for_encodings_in_any_order_make_each_one_once() {
    let (object, made) = (&stored(&pod(), 1), &AtomicU64::new(0));
    let (names, own_bytes) = (["a", "b", "c", "d"], object.kept_bytes());
    let encode = |name: &'static str| {
        made.fetch_add(1, Relaxed);
        Bytes::from(name)
    };
    std::thread::scope(|scope| {
        for first in 0..names.len() {
            scope.spawn(move || {
                for name in names.into_iter().cycle().skip(first).take(names.len()) {
                    assert_eq!(object.encoded(EncodingKey(name), |_| encode(name)), name);
                    assert_eq!(object.encoding(EncodingKey(name)), Some(name.as_bytes()));
                }
            });
        }
    });
    assert_eq!((made.load(Relaxed), object.kept_bytes()), (4, own_bytes + 4));
    assert_eq!(object.encoding(EncodingKey("e")), None);
}

#[test]
fn a_slow_encoding_does_not_block_other_encodings() {
    let object = &stored(&pod(), 1);
    let (sender, other) = std::sync::mpsc::sync_channel(1);
    let slow = std::thread::scope(|scope| {
        object.encoded(EncodingKey("slow"), |_| {
            scope.spawn(move || sender.send(object.encoded(EncodingKey("other"), |_| "done".into())));
            other.recv_timeout(std::time::Duration::from_secs(30)).unwrap_or_default()
        })
    });
    assert_eq!(slow, "done");
}

#[test]
fn an_old_version_counts_its_share_of_its_views() {
    let object = stored(&pod(), 1);
    let own_bytes = object.kept_bytes();
    let view = object.add_view(1, &pod(), &Fields::new()).unwrap();
    let view_bytes = view.envelope().len();
    assert_eq!(object.kept_bytes(), own_bytes + view_bytes / 2);
    drop(view);
    assert_eq!(object.kept_bytes(), own_bytes + view_bytes);
    object.set_cached(true);
    assert_eq!(object.kept_bytes(), 0);
}

#[test]
fn a_view_counts_only_while_no_cached_object_has_it() {
    let object = stored(&pod(), 1);
    object.set_cached(true);
    let add_view = |key| object.add_view(key, &pod(), &Fields::new()).unwrap();
    let oldest = add_view(0);
    assert_eq!(oldest.kept_bytes(), 0);
    let others: Vec<_> = (1..=VIEWS_MAX as u64).map(add_view).collect();
    assert!(oldest.kept_bytes() > 0, "the object has dropped it");
    assert!(others.iter().all(|view| view.kept_bytes() == 0));
    object.set_cached(false);
    assert!(others.iter().all(|view| view.kept_bytes() > 0));
}

#[test]
fn an_object_counts_again_after_its_cache_was_emptied() {
    let (object, mut objects) = (stored(&pod(), 1), crate::cache::objects::Objects::new(&[]));
    objects.put(Arc::clone(&object));
    assert_eq!(object.kept_bytes(), 0);
    drop(objects);
    assert!(object.kept_bytes() > 0);
}

#[test]
fn debug_output_never_shows_the_content() {
    let secret = stored(&json!({"metadata": {"name": "web"}, "data": {"password": "aHVudGVyMg=="}}), 3);
    assert_eq!(format!("{secret:?}"), "Stored(/registry/pods/default/web@3)");
}

#[test]
fn the_error_for_an_invalid_envelope_contains_the_key() {
    let pods = Resource::new("", "v1", "pods", "Pod", true);
    let key = pods.key(Some("default"), "web").unwrap();
    let value = (Bytes::from_static(b"{}"), KeyId::NONE);
    let error = Stored::new(&pods, pods.prefix().len(), key, value, 1).unwrap_err();
    assert_eq!(error.to_string(), "/registry/pods/default/web: unknown envelope version 123");
}

#[test]
fn labels_are_found_among_few_and_among_many() {
    for count in [1, LABELS_SCANNED_MAX, LABELS_SCANNED_MAX + 1, 10_000] {
        let labels: serde_json::Map<String, Value> =
            (0..count).map(|number| (format!("l{number}"), format!("v{number}").into())).collect();
        let object = stored(&json!({"metadata": {"name": "web", "labels": labels}}), 1);
        for number in [0, count / 2, count - 1] {
            assert_eq!(object.label(&format!("l{number}")), Some(format!("v{number}").as_str()));
        }
        assert_eq!((object.label("l"), object.label(&format!("l{count}")), object.label("m")), (None, None, None));
        assert_eq!(object.label_index.get().is_some(), count > LABELS_SCANNED_MAX);
    }
}

#[test]
fn a_selector_does_not_scan_a_value_of_another_length() {
    let mut bytes = envelope::encode(&pod(), &[("type", "long".to_owned())], 1).unwrap().to_vec();
    let layout = Layout::parse(&bytes).unwrap();
    // The last byte of the value. Another check of its UTF-8 would panic.
    bytes[layout.json_start() - 1] = 0xff;
    let mut object = Arc::into_inner(stored(&pod(), 1)).unwrap();
    (object.layout, object.envelope) = (layout, Bytes::from(bytes));
    for (text, matches) in [("type=a", false), ("type=", false), ("type!=a", true)] {
        let selector = api_machinery::selector::FieldSelector::parse(text).unwrap();
        assert_eq!(crate::Predicate::fields(selector).matches(&object), matches, "{text}");
    }
}

#[test]
fn concurrent_conversions_share_the_first_view() {
    let object = stored(&pod(), 1);
    let [first, second] = [(); 2].map(|()| object.add_view(1, &pod(), &Fields::new()).unwrap());
    assert!(std::sync::Arc::ptr_eq(&first, &second));
}
