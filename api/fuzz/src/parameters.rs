//! Targets for the query parameters of lists.

use api_machinery::selector::{FieldSelector, LabelSelector};
use store_types::KeyRange;

use crate::continue_token::{self, ContinueKey, Position};
use crate::{Target, texts};

pub(crate) const SELECTORS: Target = Target {
    name: "selectors",
    check: check_selector,
    examples: || texts(&["a.b/c=d,e!=f,g in (h,i),j notin (k),!l,m,n>1,o<2", r"metadata.name==a\,b,spec.nodeName!="]),
};

pub(crate) const CONTINUE_TOKENS: Target = Target {
    name: "continue-tokens",
    check: check_token,
    examples: || vec![continue_token::encode(&key(), &range(), &issued()).into()],
};

/// A selector stays the same when it is printed and parsed again.
fn check_selector(input: &[u8]) -> bool {
    let Ok(text) = str::from_utf8(input) else { return false };
    let labels = LabelSelector::parse(text)
        .inspect(|selector| assert_eq!(LabelSelector::parse(&selector.to_string()).as_ref(), Ok(selector)));
    let fields = FieldSelector::parse(text).inspect(|selector| {
        // Requirements are sorted by their text, in which `==` and `=` differ.
        let again = FieldSelector::parse(&selector.to_string()).expect("printed selectors are valid");
        assert_eq!(again.requirements().len(), selector.requirements().len());
        assert!(selector.requirements().iter().all(|requirement| again.requirements().contains(requirement)));
    });
    labels.is_ok() || fields.is_ok()
}

/// No token is accepted except the one that the server has issued.
fn check_token(input: &[u8]) -> bool {
    let Ok(text) = str::from_utf8(input) else { return false };
    continue_token::decode(&key(), &range(), text).inspect(|position| assert_eq!(*position, issued())).is_ok()
}

fn key() -> ContinueKey {
    ContinueKey::new(b"secret")
}

fn range() -> KeyRange {
    KeyRange::prefix("/registry/pods/".into())
}

fn issued() -> Position {
    Position { revision: 42, start: "/registry/pods/default/web\0".into() }
}
