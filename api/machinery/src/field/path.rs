//! Path from the root of an object to one of its fields.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

/// Number of steps that a path stores without an allocation.
const STEPS_MAX: usize = 7;

/// Path to a field, such as `spec.containers[0].env[name]`. Cheap to clone and to extend: validation builds hundreds of paths for a
/// valid pod, so static names and indexes are stored inline.
#[derive(Clone, Debug)]
pub struct Path {
    prefix: Option<Arc<Prefix>>,
    /// The first `count` of them follow the prefix.
    steps: [Step<'static>; STEPS_MAX],
    count: usize,
}

/// The start of a path, up to a segment that could not be stored inline.
#[derive(Debug)]
struct Prefix {
    parent: Path,
    last: Segment,
}

#[derive(Clone, Copy, Debug)]
enum Step<'a> {
    Name(&'a str),
    Index(usize),
}

#[derive(Debug)]
enum Segment {
    Step(Step<'static>),
    Name(String),
    Key(String),
}

impl Path {
    pub fn root(name: impl Into<Cow<'static, str>>) -> Path {
        Path::new(None).child(name)
    }

    /// A path of several named fields, outermost first.
    ///
    /// ```
    /// assert_eq!(api_machinery::field::Path::of(&["spec", "replicas"]).to_string(), "spec.replicas");
    /// ```
    pub fn of(names: &[&'static str]) -> Path {
        let mut names = names.iter();
        let first = Path::root(names.next().copied().unwrap_or_default());
        names.fold(first, |path, name| path.child(*name))
    }

    /// The named field below this one.
    pub fn child(&self, name: impl Into<Cow<'static, str>>) -> Path {
        match name.into() {
            Cow::Borrowed(name) => self.with_step(Step::Name(name)),
            Cow::Owned(name) => self.with_segment(Segment::Name(name)),
        }
    }

    /// The list item at `index`, written `[index]`.
    pub fn index(&self, index: usize) -> Path {
        self.with_step(Step::Index(index))
    }

    /// The map entry at `key`, written `[key]`.
    pub fn key(&self, key: impl Into<String>) -> Path {
        self.with_segment(Segment::Key(key.into()))
    }

    fn new(prefix: Option<Arc<Prefix>>) -> Path {
        Path { prefix, steps: [Step::Index(0); STEPS_MAX], count: 0 }
    }

    fn with_step(&self, step: Step<'static>) -> Path {
        if self.count >= STEPS_MAX {
            return self.with_segment(Segment::Step(step));
        }
        let mut path = self.clone();
        path.steps[self.count] = step;
        path.count += 1;
        path
    }

    fn with_segment(&self, last: Segment) -> Path {
        Path::new(Some(Arc::new(Prefix { parent: self.clone(), last })))
    }
}

impl fmt::Display for Path {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(Prefix { parent, last }) = self.prefix.as_deref() {
            fmt::Display::fmt(parent, f)?;
            let is_first = parent.prefix.is_none() && parent.count == 0;
            match last {
                Segment::Step(step) => step.write(is_first, f)?,
                Segment::Name(name) => Step::Name(name.as_str()).write(is_first, f)?,
                Segment::Key(key) => write!(f, "[{key}]")?,
            }
        }
        for (at, step) in self.steps[..self.count].iter().enumerate() {
            step.write(at == 0 && self.prefix.is_none(), f)?;
        }
        Ok(())
    }
}

impl Step<'_> {
    fn write(self, is_first: bool, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Step::Name(name) if !is_first => f.write_str(".").and_then(|()| f.write_str(name)),
            Step::Name("") => f.write_str("[]"),
            Step::Name(name) => f.write_str(name),
            Step::Index(index) => write!(f, "[{index}]"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_prints_as_in_apimachinery() {
        let path = Path::root("spec").child("containers").index(2).child("resources").key("cpu").child("x");
        assert_eq!(path.to_string(), "spec.containers[2].resources[cpu].x");
        assert_eq!(Path::of(&["metadata", "labels"]).to_string(), "metadata.labels");
        assert_eq!(Path::of(&["spec"]).to_string(), "spec");
        assert_eq!(Path::root("").to_string(), "[]", "the whole object");
    }

    #[test]
    fn long_paths_and_owned_names_print_like_others() {
        let start = Path::root("a".to_owned()).child("b".to_owned());
        let path = (0..20).fold(start, |path, _| path.child("c").index(1));
        assert_eq!(path.to_string(), format!("a.b{}", ".c[1]".repeat(20)));
    }
}
