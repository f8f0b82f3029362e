//! Provides the image of a container before the container is created: it is present, it is pulled, or the container
//! waits.

use super::{Failure, Worker};
use crate::pods::observed::{Observed, containers};
use crate::pods::status::{WAITING_BYTES_MAX, cut};
use crate::pods::{ephemeral, image_name};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use node_cri::{Error, Image};
use std::collections::{HashMap, HashSet};
use std::time::Duration;

/// Delay after the first failed pull, as in the kubelet.
const BACKOFF_FIRST_SECONDS: i64 = 10;
/// Longest delay between two pulls, as in the kubelet.
const BACKOFF_MAX_SECONDS: i64 = 300;
/// After this time a pull tries no further credentials. While it runs, no pod can use an image that was imported after its start.
const ATTEMPTS_TIME_MAX: Duration = Duration::from_secs(60 * 60);

const INSPECT_FAILED: &str = "InspectFailed";

/// The pulls of one pod, by image.
#[derive(Debug, Default)]
pub(super) struct Pulls {
    failed: HashMap<String, Failed>,
    /// IDs of the images that the pod has pulled or had a matching Secret for, by image name.
    /// Cached so that containers can restart without the API server.
    verified: HashMap<String, String>,
}

#[derive(Debug)]
struct Failed {
    at: Timestamp,
    wait_seconds: i64,
    error: String,
}

impl Pulls {
    /// Forgets the images that the pod no longer names. Its owner can change them any number of times.
    pub(super) fn forget_replaced(&mut self, pod: &Pod) {
        if self.failed.is_empty() && self.verified.is_empty() {
            return;
        }
        let mut named: HashSet<&str> = containers(pod).filter_map(|one| one.image.as_deref()).collect();
        named.extend(ephemeral::all(pod).filter_map(|one| one.image.as_deref()));
        let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
        named.extend(volumes.filter_map(|one| one.image.as_ref()?.reference.as_deref()));
        self.failed.retain(|image, _| named.contains(image.as_str()));
        self.verified.retain(|image, _| named.contains(image.as_str()));
    }

    /// Returns the error of the last pull while it is too early for another one.
    fn backing_off(&self, image: &str, now: Timestamp) -> Option<&str> {
        let failed = self.failed.get(image)?;
        // Negative if the clock was set back.
        let waited = now.as_second() - failed.at.as_second();
        (0..failed.wait_seconds).contains(&waited).then_some(failed.error.as_str())
    }

    fn failed(&mut self, image: &str, error: String, now: Timestamp) {
        let before = self.failed.get(image).map(|failed| failed.wait_seconds);
        let wait_seconds = before.map_or(BACKOFF_FIRST_SECONDS, |wait| (wait * 2).min(BACKOFF_MAX_SECONDS));
        self.failed.insert(image.to_owned(), Failed { at: now, wait_seconds, error });
    }
}

impl Worker {
    /// Returns false if the container has to wait; the reason is then in `context.waiting`.
    pub(super) async fn ensure_image(
        &mut self,
        pod: &Pod,
        observed: &Observed,
        name: &str,
        image: &str,
        policy: Option<&str>,
    ) -> Result<bool, Failure> {
        let policy = policy.unwrap_or("IfNotPresent");
        let recorder = self.shared.recorder.clone();
        // On simulated nodes, the image defines the behaviour of the container and need not be a valid name.
        if self.shared.setup.is_some()
            && let Err(why) = image_name::check(image)
        {
            let message =
                format!("Failed to apply default image tag {image:?}: couldn't parse image name {image:?}: {why}");
            recorder.pod(pod, Some(name), true, INSPECT_FAILED, message.clone());
            return Ok(self.waits_for_image(pod, name, "InvalidImageName", message));
        }
        let found = self.shared.runtime.image_status(image).await;
        let present = match found {
            Ok(Some(found)) if policy != "Always" => self.verify_access(pod, image, &found.id).await?,
            Ok(_) => false,
            Err(error) => {
                let message = format!("Failed to inspect image {image:?}: {error}");
                recorder.pod(pod, Some(name), true, INSPECT_FAILED, message.clone());
                return Ok(self.waits_for_image(pod, name, "ImageInspectError", message));
            }
        };
        match (policy, present) {
            ("Never", false) => {
                let message = format!("Container image {image:?} is not present with pull policy of Never");
                recorder.pod(pod, Some(name), true, "ErrImageNeverPull", message.clone());
                return Ok(self.waits_for_image(pod, name, "ErrImageNeverPull", message));
            }
            ("Never" | "IfNotPresent", true) => {
                let message =
                    format!("Container image {image:?} already present on machine and can be accessed by the pod");
                recorder.pod(pod, Some(name), false, "Pulled", message);
                return Ok(true);
            }
            _ => {}
        }
        if let Some(error) = self.pulls.backing_off(image, Timestamp::now()) {
            let message = format!("Back-off pulling image {image:?}");
            let why = format!("{message}: ErrImagePull: {error}");
            // The container already waits for this pull, so this sync records no further event.
            if self.context.waiting.get(name).is_some_and(|(reason, _)| reason == "ImagePullBackOff") {
                return Ok(false);
            }
            recorder.pod(pod, Some(name), false, "BackOff", message);
            return Ok(self.waits_for_image(pod, name, "ImagePullBackOff", why));
        }
        recorder.pod(pod, Some(name), false, "Pulling", format!("Pulling image {image:?}"));
        let began = tokio::time::Instant::now();
        match self.unless_ending(self.with_readiness(pod, observed, self.pull(pod, image))).await?? {
            Ok(id) => {
                self.pulls.verified.extend(id.map(|id| (image.to_owned(), id)));
                self.pulls.failed.remove(image);
                let size = self.shared.runtime.image_status(image).await?.map_or(0, |image| image.size_bytes);
                let took = go_duration(began.elapsed());
                let message = format!(
                    "Successfully pulled image {image:?} in {took} ({took} including waiting). Image size: {size} bytes."
                );
                recorder.pod(pod, Some(name), false, "Pulled", message);
                Ok(true)
            }
            Err(error) => {
                recorder.pod(pod, Some(name), true, "Failed", format!("Failed to pull image {image:?}: {error}"));
                self.pulls.failed(image, error.clone(), Timestamp::now());
                Ok(self.waits_for_image(pod, name, "ErrImagePull", error))
            }
        }
    }

    /// The image that has this name now. `None` also for a private image that [`Self::ensure_image`] has not verified for the pod.
    pub(super) async fn usable_image(&self, pod: &Pod, image: &str) -> Result<Option<Image>, Error> {
        let found = self.shared.runtime.image_status(image).await?;
        Ok(found.filter(|one| self.may_use_image(pod, image, &one.id)))
    }

    fn may_use_image(&self, pod: &Pod, image: &str, id: &str) -> bool {
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        self.pulls.verified.get(image).is_some_and(|verified| verified == id)
            || self.shared.setup.as_ref().is_none_or(|setup| setup.pulled.may_use(id, namespace))
    }

    /// True if the pod may use an image that is on the node. Otherwise it has to pull it, so that the registry checks its credentials.
    async fn verify_access(&mut self, pod: &Pod, image: &str, id: &str) -> Result<bool, Failure> {
        if self.may_use_image(pod, image, id) {
            return Ok(true);
        }
        let Some(setup) = self.shared.setup.clone() else { return Ok(true) };
        let (logins, _missing) = self.unless_ending(Box::pin(setup.credentials(pod, image))).await??;
        let is_granted = logins.iter().any(|login| setup.pulled.match_and_extend_grants(id, &login.grants(image)));
        if is_granted {
            self.pulls.verified.insert(image.to_owned(), id.to_owned());
        }
        Ok(is_granted)
    }

    /// Pulls the image with each matching credential of the pod and of the node's providers until one succeeds, or anonymously if
    /// there is none. Returns the ID of the image, or `None` on a simulated node.
    async fn pull(&self, pod: &Pod, image: &str) -> Result<Result<Option<String>, String>, Failure> {
        let (logins, missing) = match &self.shared.setup {
            Some(setup) => setup.credentials(pod, image).await?,
            None => Default::default(),
        };
        if !missing.is_empty() {
            let message = format!(
                "Unable to retrieve some image pull secrets ({}); attempting to pull the image may not succeed.",
                missing.join(", ")
            );
            self.shared.recorder.pod(pod, None, true, "FailedToRetrieveImagePullSecret", message);
        }
        let provided = match &self.shared.options.real {
            // Boxed, so that the syncs of simulated pods do not grow.
            Some(real) => Box::pin(real.credential_providers.provide(&self.shared.client, pod, image)).await,
            None => Vec::new(),
        };
        let mut credentials: Vec<_> = logins.iter().map(|login| login.credentials.clone()).collect();
        credentials.extend(provided.iter().map(|one| one.credentials.clone()));
        let tries = credentials.iter().map(Some).chain(credentials.is_empty().then_some(None));
        let runtime = &self.shared.runtime;
        let mut pull = None;
        if let Some(setup) = self.shared.setup.as_ref().filter(|_| !credentials.is_empty()) {
            pull = Some(setup.pulled.list_and_begin(runtime.as_ref(), image).await?);
        }
        let (mut errors, mut pulled, mut is_for_all) = (Vec::<String>::new(), None, false);
        let (mut id, mut grants) = (None::<String>, None::<[String; 2]>);
        let began = tokio::time::Instant::now();
        for (index, one) in tries.enumerate().take_while(|_| began.elapsed() < ATTEMPTS_TIME_MAX) {
            match runtime.pull_image(image, one).await {
                Err(error) => add_error(&mut errors, pull_error_message(&error.message)),
                Ok(reference) => {
                    pulled = Some(reference);
                    grants = logins.get(index).map(|login| login.grants(image));
                    is_for_all = provided.iter().any(|it| it.is_for_all && Some(&it.credentials) == one);
                    break;
                }
            }
        }
        let is_pulled = pulled.is_some();
        // The runtime can have the image also after an error.
        if let Some(setup) = self.shared.setup.as_ref().filter(|_| is_pulled || pull.is_some()) {
            // Another pull can have moved the tag meanwhile.
            id = runtime.image_status(pulled.as_deref().unwrap_or(image)).await?.map(|found| found.id);
            let namespace = pod.metadata.namespace.as_deref().filter(|_| is_pulled && grants.is_none());
            let is_public = is_for_all || pull.is_none();
            if let Some(pull) = pull {
                setup.pulled.finish(pull, id.as_deref(), namespace)?;
            }
            if let (Some(id), Some(grants)) = (&id, &grants) {
                setup.pulled.grant(id, grants)?;
            }
            if is_public {
                id.iter().try_for_each(|id| setup.pulled.record_public(id))?;
            }
        }
        if is_pulled {
            return Ok(Ok(id));
        }
        let text = errors.join(", ");
        // The kubelet prints a list of several errors in brackets.
        Ok(Err(if errors.len() > 1 { format!("[{text}]") } else { text }))
    }

    fn waits_for_image(&mut self, pod: &Pod, name: &str, reason: &str, message: String) -> bool {
        self.shared.recorder.pod(pod, Some(name), true, "Failed", format!("Error: {reason}"));
        self.context.set_waiting(pod, name, reason, &message);
        false
    }
}

/// Adds the error of one attempt, unless it repeats the last one. A pod can have thousands of credentials, and the registry chooses
/// the messages, so their total length is limited.
fn add_error(errors: &mut Vec<String>, message: &str) {
    let left = WAITING_BYTES_MAX.saturating_sub(errors.iter().map(String::len).sum());
    if left > 0 && errors.last().is_none_or(|last| last != message) {
        errors.push(cut(message, left).to_owned());
    }
}

/// Removes the code `Unknown` from the error of a pull, as the kubelet does.
fn pull_error_message(message: &str) -> &str {
    message.strip_prefix("rpc error: code = Unknown desc = ").unwrap_or(message)
}

/// Formats a duration as Go does, truncated to milliseconds: `85ms`, `1.204s`, `1m3.5s`.
fn go_duration(duration: Duration) -> String {
    let millis = duration.as_millis();
    if millis < 1_000 {
        return if millis == 0 { "0s".to_owned() } else { format!("{millis}ms") };
    }
    let (minutes, rest) = (millis / 60_000, millis % 60_000);
    let mut fraction = format!("{}.{:03}", rest / 1_000, rest % 1_000);
    fraction.truncate(fraction.trim_end_matches('0').trim_end_matches('.').len());
    if minutes > 0 { format!("{minutes}m{fraction}s") } else { format!("{fraction}s") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_delay_after_failed_pulls_doubles_up_to_a_limit() {
        let mut pulls = Pulls::default();
        let at = |second| Timestamp::from_second(second).unwrap();
        assert_eq!(pulls.backing_off("x", at(0)), None);
        for wait in [10, 20, 40, 80, 160, 300, 300] {
            pulls.failed("x", "gone".into(), at(0));
            assert_eq!(pulls.backing_off("x", at(wait - 1)), Some("gone"));
            assert_eq!(pulls.backing_off("x", at(wait)), None);
        }
    }

    #[test]
    fn the_code_unknown_is_removed_from_pull_errors() {
        assert_eq!(pull_error_message("rpc error: code = Unknown desc = no: host"), "no: host");
        let known = "rpc error: code = NotFound desc = no such image";
        assert_eq!(pull_error_message(known), known);
    }

    #[test]
    fn durations_are_formatted_as_in_go() {
        for (millis, text) in [(0, "0s"), (85, "85ms"), (1_000, "1s"), (1_204, "1.204s"), (63_500, "1m3.5s")] {
            assert_eq!(go_duration(Duration::from_millis(millis)), text);
        }
    }

    #[test]
    fn the_errors_of_many_attempts_have_a_limited_length() {
        let mut errors = Vec::new();
        for number in 0..1000 {
            add_error(&mut errors, &format!("{:01000}", number / 2));
        }
        assert_eq!(errors.concat().len(), WAITING_BYTES_MAX);
        assert!(errors[0].ends_with('0') && errors[1].ends_with('1'));
    }

    #[test]
    fn the_pulls_of_replaced_images_are_forgotten() {
        let mut pulls = Pulls::default();
        for image in ["old", "app", "debug", "data"] {
            pulls.failed(image, "gone".into(), Timestamp::UNIX_EPOCH);
            pulls.verified.insert(image.to_owned(), "id".to_owned());
        }
        let pod = serde_json::json!({"metadata": {}, "spec": {"containers": [{"name": "c", "image": "app"}],
            "ephemeralContainers": [{"name": "d", "image": "debug"}],
            "volumes": [{"name": "v", "image": {"reference": "data"}}]}});
        pulls.forget_replaced(&serde_json::from_value::<Pod>(pod).unwrap());
        assert_eq!((pulls.failed.len(), pulls.verified.len()), (3, 3));
        assert!(!pulls.failed.contains_key("old") && !pulls.verified.contains_key("old"));
    }

    #[test]
    fn a_failed_pull_is_repeated_after_the_clock_was_set_back() {
        let mut pulls = Pulls::default();
        pulls.failed("x", "expired".into(), Timestamp::from_second(86_400).unwrap());
        assert_eq!(pulls.backing_off("x", Timestamp::UNIX_EPOCH), None);
    }
}
