//! Estimates how much of a YAML document serde-saphyr copies, which none of its limits covers.
//!
//! After a key that is an integer, a merge key, a list or a map, it buffers the rest of the map. It does so again for each such
//! key within the buffer, and keeps all buffers until the outermost map ends.

use serde_saphyr::granit_parser::{Event, Parser, ScalarStyle};

use super::{ANCHORED_BYTES_MAX, NODES_MAX};

/// Approximate memory of a buffered node. Every `NODE_BYTES` of a node's text count as one more node.
const NODE_BYTES: usize = 250;

/// A list or map that has not ended yet.
struct Level {
    is_map: bool,
    /// Number of its items, or of its keys and values, so far.
    nodes: usize,
    /// Upper bound for the number of buffers that contain its next node.
    buffers: usize,
}

/// True if the buffers may contain more than [`NODES_MAX`] nodes together. The search ends where the decoder fails anyway: at a
/// syntax error, or at its own limit of nodes.
pub(super) fn exceed_limit(text: &str) -> bool {
    let mut open: Vec<Level> = Vec::new();
    let (mut nodes, mut copies) = (0, 0);
    for (event, _) in Parser::new_from_str(text).map_while(Result::ok) {
        match event {
            Event::Scalar(..) | Event::Alias(_) | Event::SequenceStart(..) | Event::MappingStart(..) => nodes += 1,
            Event::SequenceEnd | Event::MappingEnd => {
                open.pop();
                continue;
            }
            _ => continue,
        }
        let buffers = open.last_mut().map_or(0, |parent| parent.add(&event));
        copies += buffers * (1 + text_bytes(&event) / NODE_BYTES);
        if copies > NODES_MAX || nodes > NODES_MAX {
            break;
        }
        let is_map = matches!(event, Event::MappingStart(..));
        if is_map || matches!(event, Event::SequenceStart(..)) {
            // Within a buffer every level counts, because the lists below a merge key are buffered again, too.
            open.push(Level { is_map, nodes: 0, buffers: buffers + usize::from(buffers > 0) });
        }
    }
    copies > NODES_MAX
}

impl Level {
    /// Counts a node, and returns the number of buffers that contain it.
    fn add(&mut self, node: &Event<'_>) -> usize {
        let is_key = self.is_map && self.nodes.is_multiple_of(2);
        if is_key && !is_text(node) {
            self.buffers = self.buffers.max(1);
        }
        self.nodes += 1;
        self.buffers
    }
}

/// True if the node is certainly neither an integer nor the merge key `<<`.
fn is_text(node: &Event<'_>) -> bool {
    let Event::Scalar(text, style, _, None) = node else { return false };
    *style != ScalarStyle::Plain || !text.starts_with(|first: char| matches!(first, '0'..='9' | '+' | '-' | '<'))
}

/// Upper bound for the text that each buffer copies with a node. A tag includes the prefix of its `%TAG` directive.
fn text_bytes(node: &Event<'_>) -> usize {
    let (bytes, tag) = match node {
        Event::Scalar(text, _, _, tag) => (text.len(), tag),
        Event::SequenceStart(_, _, tag) | Event::MappingStart(_, _, tag) => (0, tag),
        Event::Alias(_) => return ANCHORED_BYTES_MAX,
        _ => return 0,
    };
    bytes + tag.as_ref().map_or(0, |tag| tag.to_string().len())
}
