//! Estimates how much of a YAML document serde-saphyr copies, which none of its limits covers.
//!
//! After a key that is an integer, null, a merge key, a list or a map, it buffers the rest of the map. It does so again for each such
//! key within the buffer, and keeps all buffers until the outermost map ends.

use std::collections::HashMap;
use std::ops::Range;

use serde_saphyr::granit_parser::{Event, Options, Parser, ScalarStyle};

use super::{ALIASES_MAX, ANCHORED_BYTES_MAX, NODES_MAX, repeated_events_max};

/// Approximate memory of a buffered node. Every `NODE_BYTES` of a node's text count as one more node.
const NODE_BYTES: usize = 250;
/// A buffered key counts as this many nodes, because the entries of a map are copied once more to find duplicates.
const KEY_NODES: usize = 4;

/// The parts of a parser event that the estimate needs.
#[derive(Clone, Copy)]
enum Step {
    Scalar { is_text: bool, bytes: usize },
    Start { is_map: bool, bytes: usize },
    End,
}

/// A list or map that has not ended yet.
struct Level {
    is_map: bool,
    /// Number of its items, or of its keys and values, so far.
    nodes: usize,
    /// Upper bound for the number of buffers that contain its next node.
    buffers: usize,
    /// The ID of its anchor, or 0.
    anchor: usize,
    first_step: usize,
}

#[derive(Default)]
struct Estimate {
    /// The document so far, with its aliases expanded.
    steps: Vec<Step>,
    /// The steps of each complete anchor, by its ID.
    anchors: HashMap<usize, Range<usize>>,
    open: Vec<Level>,
    nodes: usize,
    copies: usize,
    repeated_steps: usize,
    repeated_bytes: usize,
}

/// True if the buffers may contain more than [`NODES_MAX`] nodes together, or if aliases repeat more than [`ANCHORED_BYTES_MAX`].
/// The search ends where the decoder fails anyway: at a syntax error, or at its own limits of nodes and aliases.
pub(super) fn exceed_limit(text: &str) -> bool {
    let mut estimate = Estimate::default();
    // Skip comments as the decoder does. Otherwise many comments would end the estimate with an error, but not the decoding.
    let mut options = Options::default();
    options.set_emit_comments(false);
    for (event, _) in Parser::new_from_str_with_options(text, options).map_while(Result::ok) {
        let bytes = text_bytes(&event);
        match &event {
            Event::Scalar { anchor_id, .. } => {
                estimate.add(Step::Scalar { is_text: is_text(&event), bytes }, *anchor_id)
            }
            Event::SequenceStart { anchor_id, .. } => estimate.add(Step::Start { is_map: false, bytes }, *anchor_id),
            Event::MappingStart { anchor_id, .. } => estimate.add(Step::Start { is_map: true, bytes }, *anchor_id),
            Event::SequenceEnd { .. } | Event::MappingEnd { .. } => estimate.add(Step::End, 0),
            Event::Alias { anchor_id, .. } => estimate.repeat(*anchor_id),
            _ => {}
        }
        if estimate.copies > NODES_MAX || estimate.repeated_bytes > ANCHORED_BYTES_MAX {
            return true;
        }
        if estimate.nodes > NODES_MAX + ALIASES_MAX || estimate.repeated_steps > repeated_events_max(text) {
            break;
        }
    }
    false
}

impl Estimate {
    /// Counts a step. `anchor` is the ID of the anchor that begins with it, or 0.
    fn add(&mut self, step: Step, anchor: usize) {
        let first_step = self.steps.len();
        self.steps.push(step);
        match step {
            Step::Scalar { is_text, bytes } => {
                self.add_node(is_text, bytes);
                self.end_anchor(anchor, first_step);
            }
            Step::Start { is_map, bytes } => {
                let buffers = self.add_node(false, bytes);
                // Within a buffer every level counts, because the lists below a merge key are buffered again, too.
                let buffers = buffers + usize::from(buffers > 0);
                self.open.push(Level { is_map, nodes: 0, buffers, anchor, first_step });
            }
            Step::End => {
                if let Some(level) = self.open.pop() {
                    self.end_anchor(level.anchor, level.first_step);
                }
            }
        }
    }

    /// Counts a node, and returns the number of buffers that contain it.
    fn add_node(&mut self, is_text: bool, bytes: usize) -> usize {
        self.nodes += 1;
        let Some(parent) = self.open.last_mut() else { return 0 };
        let is_key = parent.is_map && parent.nodes.is_multiple_of(2);
        if is_key && !is_text {
            parent.buffers = parent.buffers.max(1);
        }
        parent.nodes += 1;
        self.copies += parent.buffers * (if is_key { KEY_NODES } else { 1 } + bytes / NODE_BYTES);
        parent.buffers
    }

    fn end_anchor(&mut self, anchor: usize, first_step: usize) {
        if anchor != 0 {
            self.anchors.insert(anchor, first_step..self.steps.len());
        }
    }

    /// Counts an alias as the content of its anchor. An alias within its own anchor counts as an empty scalar.
    fn repeat(&mut self, anchor: usize) {
        let Some(range) = self.anchors.get(&anchor).cloned() else {
            return self.add(Step::Scalar { is_text: false, bytes: 0 }, 0);
        };
        self.repeated_steps += range.len();
        for at in range {
            let step = self.steps[at];
            if let Step::Scalar { bytes, .. } | Step::Start { bytes, .. } = step {
                self.repeated_bytes += bytes;
            }
            self.add(step, 0);
        }
    }
}

/// True if the node is certainly neither an integer, null nor the merge key `<<`.
fn is_text(node: &Event<'_>) -> bool {
    let Event::Scalar { value: text, style, tag: None, .. } = node else { return false };
    let is_null = text.is_empty() || text == "~" || text.eq_ignore_ascii_case("null");
    !matches!(style, ScalarStyle::Plain { .. })
        || !(is_null || text.starts_with(|first: char| matches!(first, '0'..='9' | '+' | '-' | '<')))
}

/// Upper bound for the text that each buffer copies with a node. A tag includes the handle and the prefix of its `%TAG` directive.
fn text_bytes(node: &Event<'_>) -> usize {
    let (bytes, tag) = match node {
        Event::Scalar { value, tag, .. } => (value.len(), tag),
        Event::SequenceStart { tag, .. } | Event::MappingStart { tag, .. } => (0, tag),
        _ => return 0,
    };
    bytes + tag.as_ref().map_or(0, |tag| tag.to_string().len() + tag.original().len())
}
