//! Validation errors of one object, limited in number and size.

use std::collections::HashSet;

use super::Error;
use crate::message::json_bytes;
use crate::status::Cause;

/// Maximum number of errors that are reported for one object; further ones are dropped.
pub const ERRORS_MAX: usize = 1_000;
/// Approximate limit on the total length of the messages for one object. It is needed because errors repeat invalid values,
/// so a few can be larger than the object. Further errors are dropped.
pub const ERRORS_BYTES_MAX: usize = 1024 * 1024;

/// Validation errors of one object, in the order found, up to the limits.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ErrorList {
    errors: Vec<Error>,
    bytes: usize,
    /// Violations that do not make the object invalid.
    warnings: Vec<Error>,
}

impl ErrorList {
    pub fn new() -> ErrorList {
        ErrorList::default()
    }

    /// Adds an error unless the list is full. A warning of another list stays a warning.
    pub fn push(&mut self, error: Error) {
        if error.is_warning {
            self.warnings.push(error);
        } else if !self.is_full() {
            self.bytes += error.bytes();
            self.errors.push(error);
        }
    }

    /// Adds all errors of another list, up to the limits, and its warnings.
    pub fn append(&mut self, other: ErrorList) {
        if !other.errors.is_empty() || !other.warnings.is_empty() {
            self.extend(other);
        }
    }

    /// Adds errors that do not make the object invalid. [`Self::len`] and [`Self::iter`] leave them out.
    pub fn append_as_warnings(&mut self, other: ErrorList) {
        self.extend(other.into_iter().map(|error| Error { is_warning: true, ..error }));
    }

    pub fn warnings(&self) -> &[Error] {
        &self.warnings
    }

    /// True if further errors are dropped, so a loop over many items can end.
    pub fn is_full(&self) -> bool {
        self.errors.len() >= ERRORS_MAX || self.bytes >= ERRORS_BYTES_MAX
    }

    pub fn is_empty(&self) -> bool {
        self.errors.is_empty()
    }

    pub fn len(&self) -> usize {
        self.errors.len()
    }

    pub fn iter(&self) -> std::slice::Iter<'_, Error> {
        self.errors.iter()
    }

    /// These errors without repetitions, and the warnings.
    pub fn distinct(&self) -> ErrorList {
        let mut seen = HashSet::new();
        self.errors.iter().filter(|error| seen.insert(error.to_string())).chain(&self.warnings).cloned().collect()
    }

    /// The errors as causes of status Invalid. The limit applies again, because escapes can make them six times as long.
    pub fn causes(&self) -> Vec<Cause> {
        let (mut causes, mut bytes) = (Vec::new(), 0);
        for error in &self.errors {
            if bytes >= ERRORS_BYTES_MAX {
                break;
            }
            let cause = Cause { reason: error.kind.reason().to_string(), message: error.body(), field: error.field() };
            bytes += json_bytes(&cause.message) + json_bytes(&cause.field);
            causes.push(cause);
        }
        causes
    }

    /// All distinct messages as one text, in brackets if there are several. `None` if the list is empty.
    pub fn aggregate(&self) -> Option<String> {
        let messages: Vec<String> =
            self.causes().iter().map(|cause| format!("{}: {}", cause.field, cause.message)).collect();
        let mut seen = HashSet::new();
        let distinct: Vec<&str> = messages.iter().map(String::as_str).filter(|message| seen.insert(*message)).collect();
        match distinct[..] {
            [] => None,
            [only] => Some(only.to_owned()),
            _ => Some(format!("[{}]", distinct.join(", "))),
        }
    }
}

impl Extend<Error> for ErrorList {
    fn extend<T: IntoIterator<Item = Error>>(&mut self, errors: T) {
        errors.into_iter().for_each(|error| self.push(error));
    }
}

impl FromIterator<Error> for ErrorList {
    fn from_iter<T: IntoIterator<Item = Error>>(errors: T) -> ErrorList {
        let mut list = ErrorList::new();
        list.extend(errors);
        list
    }
}

/// Yields the errors and then the warnings, so that `extend` and `collect` keep both.
impl IntoIterator for ErrorList {
    type Item = Error;
    type IntoIter = std::iter::Chain<std::vec::IntoIter<Error>, std::vec::IntoIter<Error>>;
    fn into_iter(self) -> Self::IntoIter {
        self.errors.into_iter().chain(self.warnings)
    }
}

impl From<Error> for ErrorList {
    fn from(error: Error) -> ErrorList {
        [error].into_iter().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::field::Path;

    #[test]
    fn several_errors_are_bracketed_and_repeated_ones_are_listed_once() {
        let path = Path::root("a");
        let one = Error::required(&path, "");
        assert_eq!(ErrorList::new().aggregate(), None);
        let mut list = ErrorList::from(one.clone());
        list.push(one);
        assert_eq!(list.aggregate().unwrap(), "a: Required value");
        list.push(Error::forbidden(&path, "no"));
        assert_eq!(list.aggregate().unwrap(), "[a: Required value, a: Forbidden: no]");
        assert_eq!(list.distinct().len(), 2);
        assert_eq!(
            list.causes()[2],
            Cause { reason: "FieldValueForbidden".into(), message: "Forbidden: no".into(), field: "a".into() }
        );
    }

    #[test]
    fn warnings_stay_warnings_in_another_list() {
        let mut list = ErrorList::from(Error::required(&Path::root("a"), ""));
        list.append_as_warnings(Error::required(&Path::root("b"), "").into());
        assert_eq!((list.len(), list.warnings().len()), (1, 1));
        let mut extended = ErrorList::new();
        extended.extend(list.clone());
        assert_eq!(extended, list);
        assert_eq!(list.clone().into_iter().collect::<ErrorList>(), list);
        assert_eq!(list.distinct(), list);
    }

    #[test]
    fn a_list_of_errors_is_bounded_in_number_and_size() {
        let path = Path::root("a");
        let many: ErrorList = (0..10 * ERRORS_MAX).map(|number| Error::invalid(&path, number, "")).collect();
        assert!(many.is_full() && many.len() == ERRORS_MAX);
        let value = "x".repeat(ERRORS_BYTES_MAX / 4);
        let large: ErrorList = (0..100).map(|_| Error::invalid(&path, value.as_str(), "")).collect();
        assert!(large.is_full() && large.len() == 4);
    }

    #[test]
    fn escapes_count_toward_the_size_of_the_reported_errors() {
        let (path, value) = (Path::root("a"), "\u{1}".repeat(ERRORS_BYTES_MAX / 50));
        let list: ErrorList = (0..20).map(|index| Error::invalid(&path.index(index), value.as_str(), "")).collect();
        assert_eq!((list.len(), list.causes().len()), (20, 10));
        assert!(list.aggregate().unwrap().len() < ERRORS_BYTES_MAX);
    }
}
