//! Estimates the work of a patch. A short one can pass over the same values many times.

use super::Content;
use serde_json::Value;

/// Bytes that a patch can pass over in a few milliseconds.
const BRIEF_BYTES_MAX: usize = 256 * 1024;

#[derive(Clone, Copy, Debug)]
pub struct PatchCost {
    /// Upper bound for the number of passes over the patch and the object.
    passes: usize,
    patch_bytes: usize,
}

impl PatchCost {
    pub(super) fn of(content: &Content, patch_bytes: usize) -> Self {
        let passes = match content {
            // Copies of copies grow exponentially.
            Content::Json(operations) if operations.count_of("copy") > 0 => usize::MAX,
            Content::Json(operations) => 1 + operations.count_of("move"),
            Content::Merge(_) => 1,
            Content::StrategicMerge(patch) => 1 + count_lists(patch),
        };
        Self { passes, patch_bytes }
    }

    /// True if the patch can take long for an object with this length as JSON.
    pub fn is_high(self, object_bytes: usize) -> bool {
        self.passes.saturating_mul(self.patch_bytes + object_bytes) > BRIEF_BYTES_MAX
    }
}

fn count_lists(value: &Value) -> usize {
    match value {
        Value::Array(items) => 1 + items.iter().map(count_lists).sum::<usize>(),
        Value::Object(fields) => fields.values().map(count_lists).sum(),
        _ => 0,
    }
}
