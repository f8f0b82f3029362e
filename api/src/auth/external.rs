//! Authentication and authorization by other servers: issuers of JSON Web Tokens (OpenID Connect), and webhooks.
//!
//! The files have the formats of kube-apiserver. They are read again every minute; the previous configuration stays in effect while
//! one is invalid, or while the keys of a new or changed issuer cannot be fetched.
//! Authentication and authorization are reloaded independently.
//!
//! Certificates and tokens of the cluster itself never depend on these servers.

mod authentication;
mod authorization;
mod cache;
mod jwt;
mod remote;

use crate::auth::authz::Authorizer;
use crate::auth::tokens::Tokens;
use api_machinery::cel::{self, Budget, Program, Type, Val};
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

pub(crate) use authentication::Authentication;
pub(crate) use authorization::{Link, Opinion};

const RELOAD_INTERVAL: Duration = Duration::from_secs(60);

/// The sources of the configuration.
#[derive(Clone, Debug, Default)]
pub struct Settings {
    /// An AuthenticationConfiguration.
    pub authentication_config: Option<PathBuf>,
    /// A further item of its list `jwt`.
    pub oidc: Option<Value>,
    /// A kubeconfig for the server that reviews other tokens.
    pub token_webhook: Option<PathBuf>,
    /// An AuthorizationConfiguration.
    pub authorization_config: Option<PathBuf>,
    /// Instead of it, a kubeconfig for the server that reviews requests which the Node authorizer and RBAC do not allow.
    pub authorization_webhook: Option<PathBuf>,
}

/// Puts the settings into effect.
pub(crate) struct External {
    settings: Settings,
    tokens: Arc<Tokens>,
    authorizer: Arc<Authorizer>,
    authentication_files: Files,
    authorization_files: Files,
}

impl External {
    /// # Errors
    /// A message that names the invalid file.
    pub(crate) fn load(settings: Settings, tokens: Arc<Tokens>, authorizer: Arc<Authorizer>) -> Result<Self, String> {
        let (authentication_files, authorization_files) = (Files::default(), Files::default());
        let mut this = Self { settings, tokens, authorizer, authentication_files, authorization_files };
        // The start does not wait for issuers, because they can run in this cluster.
        let authentication =
            Authentication::read(&this.settings, this.tokens.issuer(), &mut this.authentication_files)?;
        this.set_authentication(authentication);
        this.authorization_files = this.load_authorization()?;
        Ok(this)
    }

    async fn reload_authentication(&self) -> Result<Files, String> {
        let mut files = Files::default();
        let authentication = Authentication::read(&self.settings, self.tokens.issuer(), &mut files)?;
        authentication.load_new_keys(&self.tokens.external()).await?;
        self.set_authentication(authentication);
        Ok(files)
    }

    fn set_authentication(&self, mut authentication: Authentication) {
        authentication.inherit_keys(&self.tokens.external());
        self.tokens.set_external(authentication);
    }

    fn load_authorization(&self) -> Result<Files, String> {
        let mut files = Files::default();
        self.authorizer.set_chain(authorization::read(&self.settings, &mut files)?);
        Ok(files)
    }

    /// Fetches the keys of issuers and follows changes of the files, until `stop` is cancelled.
    pub(crate) async fn run(self, stop: CancellationToken) -> Result<(), Infallible> {
        tokio::select! {
            () = stop.cancelled() => Ok(()),
            never = self.follow_authentication() => match never {},
            never = self.follow_authorization() => match never {},
        }
    }

    async fn follow_authentication(&self) -> Infallible {
        let mut files = self.authentication_files.clone();
        loop {
            let authentication = self.tokens.external();
            let reload = async {
                files.changed().await;
                self.reload_authentication().await
            };
            let outcome = tokio::select! {
                never = authentication.follow_keys() => match never {},
                outcome = reload => outcome,
            };
            files.record_reload("authentication", outcome);
        }
    }

    async fn follow_authorization(&self) -> Infallible {
        let mut files = self.authorization_files.clone();
        loop {
            files.changed().await;
            files.record_reload("authorization", self.load_authorization());
        }
    }
}

/// The files that a configuration was read from, with their contents; `None` if a file could not be read.
#[derive(Clone, Default)]
struct Files(Vec<(PathBuf, Option<Vec<u8>>)>);

impl Files {
    fn read(&mut self, path: &Path) -> Result<Vec<u8>, String> {
        let bytes = std::fs::read(path).map_err(|error| format!("failed to read {}: {error}", path.display()));
        self.0.push((path.to_owned(), bytes.clone().ok()));
        bytes
    }

    fn yaml(&mut self, path: &Path) -> Result<Value, String> {
        crate::config::strict_yaml(&self.read(path)?).map_err(|error| format!("{}: {error}", path.display()))
    }

    fn config<T: DeserializeOwned>(&mut self, path: &Path, kind: &str) -> Result<T, String> {
        crate::config::typed(self.yaml(path)?, "apiserver.config.k8s.io", kind)
            .map_err(|error| format!("{}: {error}", path.display()))
    }

    /// Logs the result of a reload. After a failure the old contents stay, so that the reload is repeated.
    fn record_reload(&mut self, purpose: &str, outcome: Result<Self, String>) {
        match outcome {
            Ok(files) => {
                *self = files;
                tracing::info!("reloaded the configuration of {purpose}");
            }
            Err(error) => tracing::error!(error, "failed to reload {purpose}; keeping the old settings"),
        }
    }

    async fn changed(&self) {
        loop {
            tokio::time::sleep(RELOAD_INTERVAL).await;
            for (path, bytes) in &self.0 {
                if tokio::fs::read(path).await.ok() != *bytes {
                    return;
                }
            }
        }
    }
}

/// A CEL expression with one variable.
#[derive(Debug)]
struct Expression(Program);

impl Expression {
    fn new(source: &str, variable: &str, of: Type) -> Result<Self, String> {
        Program::compile(source, &[(variable, of)]).map(Self)
    }

    /// Fails if the expression can never return a boolean.
    fn into_condition(self) -> Result<Self, String> {
        match self.0.result() {
            Type::Bool | Type::Dyn => Ok(self),
            other => Err(format!("must evaluate to bool but got {other}")),
        }
    }

    fn eval<'a>(&'a self, input: Val<'a>) -> Result<Value, String> {
        let budget = Budget::new(cel::CONDITIONS_COST_MAX);
        self.0.eval(&[input], &budget).and_then(|value| value.to_json(&budget)).map_err(|error| error.to_string())
    }

    fn holds<'a>(&'a self, input: Val<'a>) -> Result<bool, String> {
        self.eval(input)?.as_bool().ok_or_else(|| "the expression must return a boolean".to_owned())
    }
}

#[cfg(test)]
pub(crate) mod tests;
