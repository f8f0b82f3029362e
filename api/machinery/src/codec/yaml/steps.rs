//! Reads a YAML document step by step, and replaces each alias by the steps of its anchor. A step is a scalar, or the start or end of
//! a list or map.
//!
//! A few bytes of aliases can expand to gigabytes, so the repeated steps and texts have limits. A step is recorded once, however many
//! anchors contain it.

use std::collections::HashMap;
use std::ops::Range;

use granit_parser::{Event, Parser, ScalarStyle, Span, StrInput};

use super::scalar::Scalar;
use super::{invalid, shortened};
use crate::codec::DecodeError;

/// Maximum number of steps in the text of a document: one per 8 bytes of the largest body. Longer documents are rejected, which
/// limits the time of decoding.
const PARSED_STEPS_MAX: usize = 400_000;

/// Maximum number of anchors of one document; more are rejected. Real documents have far fewer.
const ANCHORS_MAX: usize = 10_000;

/// Maximum number of steps within anchors, which are kept until the end. Documents with more are rejected.
const RECORDED_STEPS_MAX: usize = 100_000;

/// All aliases together may repeat this many steps, and some more for each byte of the document, so that a short document
/// causes little work, but at most [`PARSED_STEPS_MAX`]. Documents with more are rejected.
const REPEATED_STEPS_BASE: usize = 4_000;
const REPEATED_STEPS_PER_BYTE: usize = 4;

/// Maximum length in JSON of the text that all aliases together repeat. No object of this length can be stored.
const REPEATED_BYTES_MAX: usize = 4 * 1024 * 1024;

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Step<'a> {
    Scalar(Scalar<'a>),
    /// The start of a list. Its items follow.
    List,
    /// The start of a map. Its keys and values follow in turn.
    Map,
    /// The end of a list, a map or the text.
    End,
}

/// A step before aliases are expanded.
#[derive(Clone)]
enum Parsed<'a> {
    Step(Step<'a>),
    /// A range of [`Steps::recorded`].
    Alias(Range<usize>),
}

/// The anchor of a list or map that has not ended yet.
struct OpenAnchor {
    id: usize,
    /// Index of its first step in [`Steps::recorded`].
    start: usize,
    /// Number of lists and maps around it.
    depth: usize,
}

pub(super) struct Steps<'a> {
    text: &'a str,
    parser: Parser<'a, StrInput<'a>>,
    line: usize,
    /// Number of lists and maps that the parser has begun and not ended.
    depth: usize,
    /// All steps that are within an anchor.
    recorded: Vec<Parsed<'a>>,
    /// The range in `recorded` of each complete anchor, by its ID.
    anchors: HashMap<usize, Range<usize>>,
    open_anchors: Vec<OpenAnchor>,
    /// The remaining steps of the aliases that are being expanded. The innermost one is last.
    aliases: Vec<Range<usize>>,
    parsed_steps: usize,
    repeated_steps: usize,
    repeated_bytes: usize,
}

impl<'a> Steps<'a> {
    pub(super) fn new(text: &'a str) -> Self {
        let options = granit_parser::options! {
            // The parser would queue comments, and fail if there are many.
            emit_comments: false,
            // Only this event has the name of an unknown anchor.
            emit_unresolved_aliases: true,
            // As in go-yaml.
            block_scalar_eof_without_line_feed: true,
        };
        Self {
            text,
            parser: Parser::new_from_str_with_options(text, options),
            line: 1,
            depth: 0,
            recorded: Vec::new(),
            anchors: HashMap::new(),
            open_anchors: Vec::new(),
            aliases: Vec::new(),
            parsed_steps: 0,
            repeated_steps: 0,
            repeated_bytes: 0,
        }
    }

    pub(super) fn next(&mut self) -> Result<Step<'a>, DecodeError> {
        loop {
            let parsed = match self.aliases.last_mut().map(Range::next) {
                None => self.parse()?,
                Some(Some(at)) => self.repeat(at)?,
                Some(None) => {
                    self.aliases.pop();
                    continue;
                }
            };
            match parsed {
                Parsed::Step(step) => return Ok(step),
                Parsed::Alias(range) => self.aliases.push(range),
            }
        }
    }

    /// The line of the last step, or of the alias that has repeated it. The first line is 1.
    pub(super) fn line(&self) -> usize {
        self.line
    }

    fn parse(&mut self) -> Result<Parsed<'a>, DecodeError> {
        self.parsed_steps += 1;
        if self.parsed_steps > PARSED_STEPS_MAX {
            return Err(invalid("document contains too many values"));
        }
        while let Some(event) = self.parser.next() {
            let (event, span) =
                event.map_err(|error| invalid(format!("line {}: {}", error.marker().line(), error.info())))?;
            self.line = span.start.line();
            let anchor = event.anchor_id();
            if let Some(parsed) = self.convert(event, span)? {
                self.record(&parsed, anchor)?;
                return Ok(parsed);
            }
        }
        Ok(Parsed::Step(Step::End))
    }

    /// Returns `None` for events without content, such as the start of the document.
    fn convert(&self, event: Event<'a>, span: Span) -> Result<Option<Parsed<'a>>, DecodeError> {
        let step = match event {
            Event::Scalar { value, tag: Some(tag), .. } => Step::Scalar(Scalar::tagged(value, &tag)?),
            Event::Scalar { value, style: ScalarStyle::Plain { .. }, .. } => Step::Scalar(Scalar::plain(value)),
            Event::Scalar { value, .. } => Step::Scalar(Scalar::Text(value)),
            Event::SequenceStart { .. } => Step::List,
            Event::MappingStart { .. } => Step::Map,
            Event::SequenceEnd { .. } | Event::MappingEnd { .. } => Step::End,
            Event::Alias { anchor_id, .. } => {
                let name = span.slice(self.text).unwrap_or_default().trim_start_matches('*');
                let contains_itself = || invalid(format!("anchor '{}' value contains itself", shortened(name)));
                let range = self.anchors.get(&anchor_id).ok_or_else(contains_itself)?;
                match &self.recorded[range.start] {
                    // As in go-yaml, an alias is never a merge key.
                    Parsed::Step(Step::Scalar(Scalar::Merge)) => Step::Scalar(Scalar::Text("<<".into())),
                    _ => return Ok(Some(Parsed::Alias(range.clone()))),
                }
            }
            Event::UnresolvedAlias { name, .. } => {
                return Err(invalid(format!("unknown anchor '{}' referenced", shortened(&name))));
            }
            _ => return Ok(None),
        };
        Ok(Some(Parsed::Step(step)))
    }

    /// Keeps a step if it is within an anchor. `anchor` is the ID of one that begins with this step.
    fn record(&mut self, parsed: &Parsed<'a>, anchor: Option<usize>) -> Result<(), DecodeError> {
        self.open_anchors.extend(anchor.map(|id| OpenAnchor { id, start: self.recorded.len(), depth: self.depth }));
        match parsed {
            Parsed::Step(Step::List | Step::Map) => self.depth += 1,
            Parsed::Step(Step::End) => self.depth -= 1,
            Parsed::Step(Step::Scalar(_)) | Parsed::Alias(_) => {}
        }
        if !self.open_anchors.is_empty() {
            self.recorded.push(parsed.clone());
        }
        if let Some(OpenAnchor { id, start, .. }) = self.open_anchors.pop_if(|open| open.depth == self.depth) {
            self.anchors.insert(id, start..self.recorded.len());
        }
        if self.anchors.len() > ANCHORS_MAX || self.recorded.len() > RECORDED_STEPS_MAX {
            return Err(invalid("document contains too many values with anchors"));
        }
        Ok(())
    }

    fn repeat(&mut self, at: usize) -> Result<Parsed<'a>, DecodeError> {
        self.repeated_steps += 1;
        if self.repeated_steps > PARSED_STEPS_MAX.min(REPEATED_STEPS_BASE + REPEATED_STEPS_PER_BYTE * self.text.len()) {
            return Err(invalid("document contains excessive aliasing"));
        }
        if let Parsed::Step(Step::Scalar(Scalar::Text(text))) = &self.recorded[at] {
            self.repeated_bytes += crate::message::json_bytes(text);
        }
        if self.repeated_bytes > REPEATED_BYTES_MAX {
            return Err(DecodeError::TooLarge);
        }
        Ok(self.recorded[at].clone())
    }
}
