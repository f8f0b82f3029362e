//! Settings of authentication, authorization and admission, with the flags of kube-apiserver.

use super::{Settings, parse_duration};
use anyhow::{Context, Result, anyhow, ensure};
use api::admission::Plugins;
use api::auth::external;
use api::config::Access;
use serde_json::{Value, json};

const ISSUER: &str = "https://kubernetes.default.svc.cluster.local";

#[derive(Clone, Debug)]
pub(crate) struct AccessSettings(pub(super) Box<Settings>);

impl AccessSettings {
    /// Reads the files of admission and the CA of the issuer. The API server reads the other files, and follows their changes.
    pub(crate) fn read(&self) -> Result<Access> {
        let settings = &*self.0;
        let file = settings.admission_control_config_file.as_deref();
        let plugins = Plugins::new(&settings.enable_admission_plugins, &settings.disable_admission_plugins, file);
        let external = external::Settings {
            authentication_config: settings.authentication_config.clone(),
            oidc: oidc(settings)?,
            token_webhook: settings.authentication_token_webhook_config_file.clone(),
            authorization_config: settings.authorization_config.clone(),
            authorization_webhook: settings.authorization_webhook_config_file.clone(),
        };
        let plugins = plugins.map_err(|error| anyhow!(error))?.into();
        Ok(Access {
            plugins,
            external,
            kubelet_insecure_tls: settings.kubelet_insecure_tls.unwrap_or(false),
            no_token_extension: settings.service_account_extend_token_expiration == Some(false),
            token_seconds_max: token_seconds_max(settings)?,
            jwks_uri: jwks_uri(settings)?,
        })
    }

    /// The issuer of service-account tokens.
    pub(crate) fn issuer(&self) -> String {
        self.0.service_account_issuer.as_deref().unwrap_or(ISSUER).to_owned()
    }

    /// The accepted audiences of these tokens; empty for the issuer.
    pub(crate) fn audiences(&self) -> Vec<String> {
        self.0.api_audiences.clone()
    }

    /// The settings without defaults.
    pub(crate) fn given(&self) -> &Settings {
        &self.0
    }
}

/// As in kube-apiserver, zero means no limit.
fn token_seconds_max(settings: &Settings) -> Result<Option<i64>> {
    let flag = "--service-account-max-token-expiration";
    let limit = parse_duration(flag, settings.service_account_max_token_expiration.as_deref().unwrap_or("0s"))?;
    if limit.is_zero() {
        return Ok(None);
    }
    ensure!((3600..=1 << 32).contains(&limit.as_secs()), "{flag} must be between 1 hour and 2^32 seconds");
    Ok(Some(limit.as_secs().try_into()?))
}

fn jwks_uri(settings: &Settings) -> Result<Option<String>> {
    let uri = settings.service_account_jwks_uri.clone().filter(|uri| !uri.is_empty());
    ensure!(
        uri.as_ref().is_none_or(|uri| uri.starts_with("https://")),
        "--service-account-jwks-uri must be an https URL"
    );
    Ok(uri)
}

/// The flags `--oidc-*` as an item of `jwt` in an AuthenticationConfiguration.
fn oidc(settings: &Settings) -> Result<Option<Value>> {
    ensure!(
        settings.oidc_issuer_url.is_some() == settings.oidc_client_id.is_some(),
        "--oidc-issuer-url and --oidc-client-id need each other"
    );
    let Some(url) = &settings.oidc_issuer_url else {
        let Settings { oidc_username_claim, oidc_username_prefix, oidc_groups_claim, oidc_groups_prefix, .. } =
            settings;
        let claims = [oidc_username_claim, oidc_username_prefix, oidc_groups_claim, oidc_groups_prefix];
        let is_unused = settings.oidc_ca_file.is_none() && claims.into_iter().all(Option::is_none);
        ensure!(is_unused, "the other flags --oidc-* have no effect without --oidc-issuer-url");
        return Ok(None);
    };
    let ca = settings
        .oidc_ca_file
        .as_ref()
        .map(std::fs::read_to_string)
        .transpose()
        .context("failed to read --oidc-ca-file")?;
    // An empty text would select the CAs of the machine.
    ensure!(ca.as_deref() != Some(""), "--oidc-ca-file is empty");
    let claim = settings.oidc_username_claim.as_deref().unwrap_or("sub");
    // As in kube-apiserver, names other than e-mail addresses get the issuer as their prefix, and `-` means no prefix.
    let prefix = match settings.oidc_username_prefix.as_deref().unwrap_or_default() {
        "" if claim != "email" => format!("{url}#"),
        "-" => String::new(),
        prefix => prefix.to_owned(),
    };
    let mut config = json!({
        "issuer": {"url": url, "audiences": [settings.oidc_client_id], "certificateAuthority": ca.unwrap_or_default()},
        "claimMappings": {"username": {"claim": claim, "prefix": prefix}},
    });
    if let Some(claim) = &settings.oidc_groups_claim {
        config["claimMappings"]["groups"] =
            json!({"claim": claim, "prefix": settings.oidc_groups_prefix.as_deref().unwrap_or_default()});
    }
    Ok(Some(config))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_oidc_ca_file_does_not_select_the_cas_of_the_machine() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let settings = Settings {
            oidc_issuer_url: Some("https://issuer.example".into()),
            oidc_client_id: Some("cluster".into()),
            oidc_ca_file: Some(file.path().into()),
            ..Settings::default()
        };
        assert_eq!(oidc(&settings).unwrap_err().to_string(), "--oidc-ca-file is empty");
        assert!(oidc(&Settings { oidc_ca_file: None, ..settings }).unwrap().is_some());
    }

    #[test]
    fn oidc_settings_without_an_issuer_are_rejected() {
        for name in ["ca-file", "username-claim", "username-prefix", "groups-claim", "groups-prefix"] {
            let error = oidc(&toml::from_str(&format!("oidc-{name} = 'a'")).unwrap()).expect_err(name);
            assert!(error.to_string().ends_with("without --oidc-issuer-url"), "{error}");
        }
    }
}
