//! Bounds the total memory of the decoded objects that requests keep while they wait for the store. A decoded object can
//! occupy more than ten times its length, so a request of a few bytes can make the server decode tens of megabytes.

use super::lane::{BRIEF_DECODED_BYTES_MAX, BRIEF_OBJECT_BYTES_MAX};
use super::{Cx, Kind, Registry};
use api_machinery::codec::{DECODED_BYTES_MAX, memory_bytes};
use api_machinery::status::Status;
use api_storage::Stored;
use parking_lot::Mutex;
use serde_json::Value;
use std::collections::HashMap;
use std::sync::Arc;

/// Memory for the decoded objects of all requests in flight: four of the largest. When it is used up, further requests with
/// large objects get a 429, and clients retry after a second.
const BYTES_MAX: usize = 4 * DECODED_BYTES_MAX;
/// Further memory for users who need little, so that a few requests of one user cannot stop the writes of all others.
const SPARE_BYTES: usize = 2 * DECODED_BYTES_MAX;
/// A user whose requests need more than this together gets none of [`SPARE_BYTES`].
const LITTLE_BYTES_MAX: usize = SPARE_BYTES / 4;
/// Smaller objects are not counted: the limit on requests in flight bounds them.
const COUNTED_BYTES_MIN: usize = 256 * 1024;
/// The built-in defaults of a body up to this decoded size are not measured. They add a few KiB and at most four times the body,
/// which is too little to be counted. Empty claim templates of a StatefulSet come closest.
const UNMEASURED_BYTES_MAX: usize = COUNTED_BYTES_MIN / 5;

/// Counts the memory of decoded objects by their owner; see [`crate::auth::UserInfo::owner`].
#[derive(Clone, Debug, Default)]
pub(crate) struct Memory(Arc<Mutex<HashMap<String, usize>>>);

/// Memory reserved for a request, released on drop.
#[derive(Debug)]
pub(crate) struct Reserved {
    /// `None` if the object is not counted.
    counted: Option<(Memory, String)>,
    bytes: usize,
}

impl Memory {
    /// Reserves memory for a decoded object, or returns a 429.
    pub(crate) fn reserve(&self, owner: &str, bytes: usize) -> Result<Reserved, Status> {
        if bytes < COUNTED_BYTES_MIN {
            return Ok(Reserved { counted: None, bytes });
        }
        let mut owners = self.0.lock();
        let own_bytes = owners.get(owner).copied().unwrap_or_default() + bytes;
        let bytes_max = if own_bytes <= LITTLE_BYTES_MAX { BYTES_MAX + SPARE_BYTES } else { BYTES_MAX };
        if owners.values().sum::<usize>() + bytes > bytes_max {
            return Err(Status::too_many_requests("Too many requests, please try again later.", 1));
        }
        owners.insert(owner.to_owned(), own_bytes);
        Ok(Reserved { counted: Some((self.clone(), owner.to_owned())), bytes })
    }
}

impl Registry {
    /// Decodes a stored object that a request keeps while it waits. Reserves twice its memory, because a write also has the new state.
    /// Can wait for a thread, so the rules of [`enter`](super::WriteThreads::enter) apply.
    ///
    /// # Errors
    /// 429 if the objects of other requests use all of the memory. 504 after the deadline, which ends the retries of a write.
    pub(crate) async fn decode(&self, cx: &Cx<'_>, kind: &Kind, stored: &Stored) -> Result<(Value, Reserved), Status> {
        self.wait_to_parse(cx.user, stored).await;
        self.write_threads.enter(cx.queue_owner()).await?;
        cx.deadline.check()?;
        let (object, bytes, memory) = self.decode_measured(cx.user.owner(), kind, stored)?;
        // A short object can have thousands of list items, which are validated and can each cause warnings or lines of a diff.
        if stored.json_bytes_max() <= BRIEF_OBJECT_BYTES_MAX && bytes > BRIEF_DECODED_BYTES_MAX {
            Box::pin(self.wait_for_turn(cx.user)).await;
            self.write_threads.enter(cx.queue_owner()).await?;
            cx.deadline.check()?;
        }
        Ok((object, memory))
    }

    /// Sets the defaults of an object that is being written. Reserves the memory of those in the spec, status and labels of a built-in
    /// kind, where one list item can get several maps, or a whole map is copied.
    pub(super) fn set_defaults(&self, cx: &Cx<'_>, kind: &Kind, object: &mut Value) -> Result<Reserved, Status> {
        let new_bytes = cx.request.and_then(|request| request.new_values_bytes.get());
        let is_measured = kind.custom().is_none() && new_bytes.is_none_or(|bytes| *bytes > UNMEASURED_BYTES_MAX);
        let measure = |object: &Value| {
            if !is_measured {
                return 0;
            }
            memory_bytes(&object["spec"])
                + memory_bytes(&object["status"])
                + memory_bytes(&object["metadata"]["labels"])
        };
        let bytes_before = measure(object);
        kind.set_defaults(object)?;
        self.memory.reserve(cx.user.owner(), measure(object).saturating_sub(bytes_before))
    }

    /// Reserves the memory that a write has added to `managedFields`. Their escaped keys can be seven times as long as the body.
    pub(super) fn reserve_managed_fields(
        &self,
        cx: &Cx<'_>,
        new: &Value,
        old: Option<&Value>,
    ) -> Result<Reserved, Status> {
        let measure = |object: &Value| memory_bytes(&object["metadata"]["managedFields"]);
        let mut bytes = measure(new);
        if bytes >= COUNTED_BYTES_MIN {
            bytes = bytes.saturating_sub(old.map_or(0, measure));
        }
        // Capped, so that it fits beside the largest body and stored object on an idle server.
        self.memory.reserve(cx.user.owner(), bytes.min(DECODED_BYTES_MAX))
    }

    /// As [`Self::decode`], without waiting for a turn. Also returns the approximate memory in bytes that the object uses.
    pub(crate) fn decode_measured(
        &self,
        owner: &str,
        kind: &Kind,
        stored: &Stored,
    ) -> Result<(Value, usize, Reserved), Status> {
        let (object, bytes) = stored.decode_measured().map_err(|error| kind.status(&error, stored.name()))?;
        // A larger object must not be rejected while no other request is in flight.
        let memory = self.memory.reserve(owner, 2 * bytes.min(DECODED_BYTES_MAX))?;
        Ok((object, bytes, memory))
    }
}

impl Reserved {
    /// False for a small object.
    pub(crate) fn is_counted(&self) -> bool {
        self.counted.is_some()
    }
}

impl Drop for Reserved {
    fn drop(&mut self) {
        let Some((memory, owner)) = self.counted.take() else { return };
        let mut owners = memory.0.lock();
        let left_bytes = owners.remove(&owner).unwrap_or_default() - self.bytes;
        if left_bytes > 0 {
            owners.insert(owner, left_bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::registry::Kinds;
    use api_machinery::codec::{self, Format};
    use api_machinery::schema::{Definition, Schema, Shape};
    use api_storage::{ContinueKey, Storage};
    use serde_json::json;

    #[test]
    fn large_objects_are_rejected_while_others_fill_the_memory_and_small_ones_never() {
        let memory = Memory::default();
        let mut reserved: Vec<Reserved> =
            (0..4).map(|_| memory.reserve("a", BYTES_MAX / 4).expect("the memory is not full")).collect();
        assert_eq!(memory.reserve("a", COUNTED_BYTES_MIN).map(drop).expect_err("the memory is full").code, 429);
        assert!(memory.reserve("a", COUNTED_BYTES_MIN - 1).is_ok());
        reserved.pop();
        assert!(memory.reserve("a", COUNTED_BYTES_MIN).is_ok());
    }

    #[test]
    fn a_user_who_fills_the_memory_does_not_block_users_who_need_little() {
        let memory = Memory::default();
        let all = memory.reserve("tenant", BYTES_MAX).expect("the memory is empty");
        assert!(memory.reserve("a", LITTLE_BYTES_MAX + 1).is_err());
        let others = ["a", "b", "c", "d"].map(|user| memory.reserve(user, LITTLE_BYTES_MAX).expect("it is little"));
        assert!(memory.reserve("e", COUNTED_BYTES_MIN).is_err(), "the spare memory has a limit, too");
        drop((all, others));
        assert!(memory.0.lock().is_empty());
    }

    /// One object for each struct that the definition can contain. That struct is empty, and the outermost list has `count` items.
    fn sparse_objects(schema: &Schema, definition: &Definition, count: usize) -> Vec<Value> {
        let mut objects = vec![json!({})];
        for (name, field) in definition.fields() {
            let (shape, is_list) = match &field.shape {
                Shape::List(item) => (&item.shape, true),
                shape => (shape, false),
            };
            let Shape::Ref(index) = shape else { continue };
            let inner = schema.at(*index);
            if inner.scalar.is_some() || inner.name == definition.name {
                continue;
            }
            for value in sparse_objects(schema, inner, if is_list { 1 } else { count }) {
                let value = if is_list { Value::Array(vec![value; count]) } else { value };
                objects.push(json!({name: value}));
            }
        }
        objects
    }

    #[test]
    fn no_list_item_of_a_built_in_kind_gets_more_defaults_than_small_bodies_allow() {
        let factor = COUNTED_BYTES_MIN / UNMEASURED_BYTES_MAX;
        let storage = Storage::new(Arc::new(store_client::MemoryStore::new()), ContinueKey::new(b"test"));
        let mut checked = 0;
        for kind in Kinds::new(crate::resources::TABLE, &storage).iter() {
            let schema = kind.schema();
            let Some(definition) = kind.definition(&schema) else { continue };
            let measure = |object: &Value| {
                let mut body = codec::decode(Format::Json, object.to_string().as_bytes()).unwrap();
                kind.set_defaults(&mut body.value).unwrap();
                (body.memory_bytes, memory_bytes(&body.value))
            };
            let [short, long] = [1, 2].map(|count| sparse_objects(&schema, definition, count));
            for (one, two) in short.iter().zip(&long).filter(|(one, two)| one != two) {
                let ((body_one, kept_one), (body_two, kept_two)) = (measure(one), measure(two));
                assert!(kept_two <= kept_one + factor * (body_two - body_one), "{}: {two}", definition.name);
                checked += 1;
            }
        }
        assert!(checked > 500, "{checked}");
    }
}
