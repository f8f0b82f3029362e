//! Starts containers: provides the image, builds the configuration, creates and starts the container, and runs its
//! `postStart` hook.

use super::{Failure, RETRY_WAITING, Worker};
use crate::container_setup::ConfigError;
use crate::container_setup::environment::Environment;
use crate::container_setup::fields::find;
use crate::pods::observed::{Observed, ROUND_ANNOTATION};
use crate::pods::status::Applied;
use crate::pods::{config, ephemeral, resize, unsupported};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, Pod};
use node_cri::{ErrorKind, SandboxStatus};
use std::sync::Arc;
use tokio::time::Instant;

const CONFIG_ERROR: &str = "CreateContainerConfigError";

impl Worker {
    /// Returns false if the container has to wait; the reason is then in `context.waiting`.
    pub(super) async fn start(
        &mut self,
        pod: &Pod,
        observed: &Observed,
        name: &str,
        attempt: u32,
        after: Option<Timestamp>,
    ) -> Result<bool, Failure> {
        let has_just_failed = self.failed_creations.get(name).is_some_and(|at| at.elapsed() < RETRY_WAITING);
        if has_just_failed && self.context.waiting.contains_key(name) {
            return Ok(false);
        }
        let debugger = ephemeral::all(pod).find(|one| one.name == name);
        let converted = debugger.map(ephemeral::container);
        let Some(container) = find(pod, name).or(converted.as_ref()) else { return Ok(false) };
        let Some(sandbox) = observed.sandbox() else { return Ok(false) };
        if let Some(Err(rejection)) = converted.as_ref().map(unsupported::container::check) {
            return Ok(self.cannot_start(pod, name, CONFIG_ERROR, &rejection.message));
        }
        // The runtime would mount an empty folder in place of a missing volume, and this container runs only once.
        if let Some((error, _)) = &self.volume_error
            && debugger.is_some_and(|one| !self.volumes.is_made_for(one))
        {
            self.context.set_waiting(pod, name, "ContainerCreating", error);
            return Ok(false);
        }
        let rejection = self.strict_groups_rejection(pod).await?;
        if let Some(rejection) = rejection {
            return Ok(self.cannot_start(pod, name, CONFIG_ERROR, &rejection.message));
        }
        let image = container.image.as_deref().unwrap_or_default();
        if !self.ensure_image(pod, observed, name, image, container.image_pull_policy.as_deref()).await?
            || !self.ensure_image_volumes(pod, observed, container).await?
        {
            return Ok(false);
        }
        let runtime = Arc::clone(&self.shared.runtime);
        let mut sandbox_config = self.sandbox_config(pod, sandbox.attempt).await?;
        let ids = self.user_namespace(pod, None).await;
        match ids {
            Ok(ids) => sandbox_config.host.own_users = ids,
            Err(message) => return Ok(self.cannot_start(pod, name, CONFIG_ERROR, &message)),
        }
        let mut container_config = match self.shared.setup.clone() {
            None => config::container(pod, container, attempt),
            Some(setup) => {
                let Some(image) = self.usable_image(pod, image).await? else {
                    return Ok(self.cannot_start(pod, name, CONFIG_ERROR, &format!("image {image:?} not found")));
                };
                let fetched = self.unless_ending(Box::pin(setup.environment(pod, container, sandbox))).await?;
                let envs = self.environment(fetched, container, sandbox);
                let config = match envs {
                    Ok(envs) => {
                        let config = setup.container(pod, container, sandbox, &image, attempt, envs);
                        self.unless_stuck(Box::pin(config)).await?
                    }
                    Err(error) => Err(error),
                };
                match config {
                    Ok(config) => config,
                    Err(ConfigError::Api(error)) => return Err(error.into()),
                    Err(ConfigError::Timeout(error)) => return Err(error.into()),
                    Err(error) => return Ok(self.cannot_start(pod, name, CONFIG_ERROR, &error.to_string())),
                }
            }
        };
        let resolved = self.resolve_recursive_mounts(container, sandbox, &mut container_config).await;
        let supported = self.require_cdi(pod, &container_config).await;
        if let Err(message) = resolved.and(supported) {
            return Ok(self.cannot_start(pod, name, CONFIG_ERROR, &message));
        }
        if let Some(target) = debugger.and_then(|one| one.target_container_name.as_deref()).filter(|it| !it.is_empty())
        {
            let Some(target) = observed.current(target) else {
                let message = format!("unable to find target container {target}");
                return Ok(self.cannot_start(pod, name, CONFIG_ERROR, &message));
            };
            container_config.security.pid_target = Some(target.id.clone());
        }
        if let Some(round) = observed.round.filter(|_| debugger.is_none()) {
            container_config.annotations.insert(ROUND_ANNOTATION.to_owned(), round.to_string());
        }
        container_config.annotations.extend(resize::size_annotation(pod, container));
        // The steps above can have taken long.
        if self.is_ending(pod) {
            return Err(Failure::Interrupted);
        }
        if let Some(ended) = after {
            self.backoff.restarted(name, ended, Timestamp::now());
        }
        let created = runtime.create_container(&sandbox.id, &container_config, &sandbox_config).await;
        let id = match created {
            Ok(id) => id,
            Err(error) => {
                if error.kind == ErrorKind::NamespaceFull {
                    self.shared.roster.reclaim(pod);
                }
                return Ok(self.cannot_create(pod, name, "CreateContainerError", error.description()));
            }
        };
        self.context.applied.insert(id.clone(), Applied::of(pod, container));
        self.shared.recorder.pod(pod, Some(name), false, "Created", "Container created".to_owned());
        // Before the start, so that no container runs without its link after a crash of the agent.
        if let Some(setup) = &self.shared.setup
            && let Err(error) = setup.link_log(pod, &container_config, &id).await
        {
            tracing::warn!(pod = pod.metadata.name, container = name, %error, "failed to create the link to a log");
        }
        if self.removed.is_cancelled() {
            return Err(Failure::Interrupted);
        }
        if let Err(error) = runtime.start_container(&id).await {
            // The runtime keeps the container as ended. Its status has the cause, and it counts as a start.
            return Ok(self.cannot_start(pod, name, "RunContainerError", error.description()));
        }
        self.shared.recorder.pod(pod, Some(name), false, "Started", "Container started".to_owned());
        self.context.waiting.remove(name);
        let Some(message) = self.post_start(pod, observed, container, &id).await? else { return Ok(true) };
        self.context.set_waiting(pod, name, "PostStartHookError", &message);
        Ok(false)
    }

    /// Returns the variables of a container. If the API server does not respond, these are those of the last start in this
    /// sandbox.
    fn environment(
        &mut self,
        new: Result<Environment, ConfigError>,
        container: &Container,
        sandbox: &SandboxStatus,
    ) -> Result<Environment, ConfigError> {
        let last = self.environments.get(&container.name, &sandbox.id);
        match (new, last) {
            (Err(ConfigError::Api(_) | ConfigError::Timeout(_)), Some(last)) => Ok(last.clone()),
            (new, _) => {
                let new = new?;
                self.environments.keep(&container.name, &sandbox.id, &new);
                Ok(new)
            }
        }
    }

    /// As [`Self::cannot_start`], and delays the next attempt. Errors of runtimes contain random IDs, so each one changes the
    /// status, which causes the next sync.
    pub(super) fn cannot_create(&mut self, pod: &Pod, name: &str, reason: &str, message: &str) -> bool {
        self.failed_creations.insert(name.to_owned(), Instant::now());
        self.cannot_start(pod, name, reason, message)
    }

    pub(super) fn cannot_start(&mut self, pod: &Pod, name: &str, reason: &str, message: &str) -> bool {
        self.shared.recorder.pod(pod, Some(name), true, "Failed", format!("Error: {message}"));
        self.context.set_waiting(pod, name, reason, message);
        false
    }
}
