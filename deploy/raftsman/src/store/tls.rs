//! etcd's flags for TLS.

use anyhow::{Result, bail, ensure};
use clap::Args;
use rustls::SupportedCipherSuite;
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use std::path::PathBuf;
use store::Tls;

use super::optional_path;

#[derive(Args)]
pub(super) struct TlsFlags {
    /// Certificate for clients
    #[arg(long)]
    cert_file: Option<PathBuf>,
    /// Its key
    #[arg(long)]
    key_file: Option<PathBuf>,
    /// CA that signs the certificates of clients
    #[arg(long)]
    trusted_ca_file: Option<PathBuf>,
    /// Require certificates of clients; always on with TLS
    #[arg(long)]
    client_cert_auth: bool,
    /// Certificate for peers
    #[arg(long)]
    peer_cert_file: Option<PathBuf>,
    /// Its key
    #[arg(long)]
    peer_key_file: Option<PathBuf>,
    /// CA that signs the certificates of peers
    #[arg(long)]
    peer_trusted_ca_file: Option<PathBuf>,
    /// Require certificates of peers; always on with TLS
    #[arg(long)]
    peer_client_cert_auth: bool,
    /// Certificate for connections to peers [default: --peer-cert-file]
    #[arg(long)]
    peer_client_cert_file: Option<String>,
    /// Its key
    #[arg(long)]
    peer_client_key_file: Option<String>,
    /// List of revoked certificates of clients
    #[arg(long)]
    client_crl_file: Option<String>,
    /// List of revoked certificates of peers
    #[arg(long)]
    peer_crl_file: Option<String>,
    /// Accept only clients with a certificate for one of these hosts, comma-separated
    #[arg(long)]
    client_cert_allowed_hostname: Option<String>,
    /// Accept only clients with one of these common names, comma-separated
    #[arg(long)]
    client_cert_allowed_cn: Option<String>,
    /// Accept only peers with a certificate for one of these hosts, comma-separated
    #[arg(long)]
    peer_cert_allowed_hostname: Option<String>,
    /// Accept only peers with one of these common names, comma-separated
    #[arg(long)]
    peer_cert_allowed_cn: Option<String>,
    /// Oldest version of TLS: TLS1.2 or TLS1.3 [default: TLS1.2]
    #[arg(long)]
    tls_min_version: Option<String>,
    /// Newest version of TLS [default: TLS1.3]
    #[arg(long)]
    tls_max_version: Option<String>,
    /// Allowed cipher suites of TLS 1.2, comma-separated
    #[arg(long)]
    cipher_suites: Option<String>,
}

impl TlsFlags {
    pub(super) fn for_clients(&self) -> Result<Option<Tls>> {
        let options = Tls {
            crl_file: optional_path(self.client_crl_file.as_deref()),
            allowed_common_names: allowed_names("client-cert-allowed-cn", self.client_cert_allowed_cn.as_deref())?,
            allowed_hostnames: allowed_names(
                "client-cert-allowed-hostname",
                self.client_cert_allowed_hostname.as_deref(),
            )?,
            ..Tls::default()
        };
        with_files("", [&self.cert_file, &self.key_file, &self.trusted_ca_file], options)
    }

    pub(super) fn for_peers(&self) -> Result<Option<Tls>> {
        let cert = optional_path(self.peer_client_cert_file.as_deref());
        let key = optional_path(self.peer_client_key_file.as_deref());
        ensure!(
            cert.is_some() == key.is_some(),
            "--peer-client-cert-file and --peer-client-key-file must be set together"
        );
        let options = Tls {
            outgoing_identity: cert.zip(key),
            crl_file: optional_path(self.peer_crl_file.as_deref()),
            allowed_common_names: allowed_names("peer-cert-allowed-cn", self.peer_cert_allowed_cn.as_deref())?,
            allowed_hostnames: allowed_names("peer-cert-allowed-hostname", self.peer_cert_allowed_hostname.as_deref())?,
            ..Tls::default()
        };
        with_files("peer-", [&self.peer_cert_file, &self.peer_key_file, &self.peer_trusted_ca_file], options)
    }

    /// A provider with only the allowed cipher suites. rustls neither offers nor accepts a version that has none.
    pub(super) fn provider(&self) -> Result<CryptoProvider> {
        let min = minor_version("--tls-min-version", self.tls_min_version.as_deref())?.unwrap_or(2);
        let max = minor_version("--tls-max-version", self.tls_max_version.as_deref())?.unwrap_or(3);
        let names = list(self.cipher_suites.as_deref());
        ensure!(min == 2 || names.is_empty(), "--cipher-suites cannot restrict TLS 1.3, the only allowed version");
        let mut provider = aws_lc_rs::default_provider();
        for name in &names {
            if !provider.cipher_suites.iter().any(|suite| has_name(*suite, name)) {
                tracing::warn!(%name, "ignoring a cipher suite that is not supported");
            }
        }
        provider.cipher_suites.retain(|suite| match suite.tls13() {
            Some(_) => max == 3,
            None => min == 2 && (names.is_empty() || names.iter().any(|name| has_name(*suite, name))),
        });
        ensure!(
            !provider.cipher_suites.is_empty(),
            "--tls-min-version, --tls-max-version and --cipher-suites allow no supported cipher suite"
        );
        Ok(provider)
    }
}

/// Adds certificate, key and CA. Options without them are an error, because they would protect nothing.
fn with_files(prefix: &str, files: [&Option<PathBuf>; 3], options: Tls) -> Result<Option<Tls>> {
    match files.map(Option::clone) {
        [None, None, None] if options == Tls::default() => Ok(None),
        [Some(cert_file), Some(key_file), Some(trusted_ca_file)] => {
            Ok(Some(Tls { cert_file, key_file, trusted_ca_file, ..options }))
        }
        _ => bail!("TLS needs all of --{prefix}cert-file, --{prefix}key-file and --{prefix}trusted-ca-file"),
    }
}

fn list(text: Option<&str>) -> Vec<String> {
    crate::config::list(text.unwrap_or_default())
}

/// Rejects a list of only empty names, as from unset variables in `$A,$B`. It would otherwise allow all certificates.
fn allowed_names(flag: &str, text: Option<&str>) -> Result<Vec<String>> {
    let names = list(text);
    ensure!(!names.is_empty() || text.is_none_or(str::is_empty), "--{flag} has only empty names");
    Ok(names)
}

fn minor_version(flag: &str, text: Option<&str>) -> Result<Option<u8>> {
    match text.unwrap_or_default() {
        "" => Ok(None),
        "TLS1.2" => Ok(Some(2)),
        "TLS1.3" => Ok(Some(3)),
        other => bail!("{flag}: {other:?} is neither TLS1.2 nor TLS1.3"),
    }
}

/// True if `name` is the name of the suite in Go, which may lack the hash after `POLY1305`.
fn has_name(suite: SupportedCipherSuite, name: &str) -> bool {
    let own = suite.suite().as_str().unwrap_or_default().replace("TLS13_", "TLS_");
    own == name || own.replace("POLY1305_SHA256", "POLY1305") == name
}

#[cfg(test)]
mod tests {
    use crate::store::tests::parse;

    #[test]
    fn versions_and_names_select_the_cipher_suites() {
        // The numbers of suites for TLS 1.2 and 1.3.
        for (flags, want) in [
            ("--cipher-suites= --tls-max-version=", Some([6, 3])),
            ("--tls-min-version=TLS1.3", Some([0, 3])),
            ("--tls-max-version=TLS1.2", Some([6, 0])),
            ("--cipher-suites=TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,TLS_RSA_WITH_RC4_128_SHA", Some([1, 3])),
            ("--cipher-suites=TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305", Some([1, 3])),
            ("--cipher-suites=TLS_RSA_WITH_RC4_128_SHA --tls-max-version=TLS1.2", None),
            ("--cipher-suites=TLS_AES_128_GCM_SHA256 --tls-min-version=TLS1.3", None),
            ("--tls-min-version=TLS1.3 --tls-max-version=TLS1.2", None),
            ("--tls-min-version=TLS1.1", None),
        ] {
            let counts = parse(flags).tls.provider().ok().map(|provider| {
                let old = provider.cipher_suites.iter().filter(|suite| suite.tls13().is_none()).count();
                [old, provider.cipher_suites.len() - old]
            });
            assert_eq!(counts, want, "{flags}");
        }
    }

    #[test]
    fn incomplete_tls_settings_are_rejected() {
        for flag in [
            "peer-cert-file",
            "peer-client-cert-file",
            "peer-crl-file",
            "peer-cert-allowed-cn",
            "peer-cert-allowed-hostname",
            "client-crl-file",
            "client-cert-allowed-hostname",
        ] {
            assert!(parse(&format!("--{flag}=a")).resolve().is_err(), "{flag}");
        }
        assert_eq!(parse("--peer-crl-file=").tls.for_peers().unwrap(), None);
    }
}
