//! `raftsman token`: the tokens with which agents join. They are bootstrap tokens of Kubernetes, stored as Secrets.

use crate::join::{hash, unhex};
use crate::pki::Facts;
use crate::{config, data_dir, https, kubeconfig, runtimes};
use anyhow::{Context, Result, ensure};
use api_machinery::certificates::pem::encode_certificate;
use api_machinery::machines::TOKEN_GROUP;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use clap::{Args, Subcommand};
use jiff::Timestamp;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::Api;
use kube::api::{DeleteParams, ListParams, Patch, PatchParams, PostParams};
use serde_json::json;
use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

const TYPE: &str = "bootstrap.kubernetes.io/token";
const ID_CHARACTERS: usize = 6;
const SECRET_CHARACTERS: usize = 16;
const ALPHABET: &[u8] = b"abcdefghijklmnopqrstuvwxyz0123456789";
const TIMEOUT: Duration = Duration::from_secs(60);

/// Flags of `raftsman token`.
#[derive(Args)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    command: Command,
    /// The server's data directory [default: /var/lib/raftsman or that of deploy/up]
    #[arg(long, global = true)]
    data_dir: Option<PathBuf>,
}

#[derive(Subcommand)]
enum Command {
    /// Print a new token, which any number of agents can use
    Create {
        /// Time after which the token is deleted; 0 keeps it
        #[arg(long, default_value = "24h")]
        ttl: String,
        /// A text that `raftsman token list` shows
        #[arg(long, default_value = "")]
        description: String,
        /// Print the whole command for a new machine
        #[arg(long)]
        print_join_command: bool,
    },
    /// Show all tokens, without their secret part
    List,
    /// Replace the secret part of a token and print the new token; id, description and expiration stay
    Rotate {
        /// The token or its id
        token: String,
    },
    /// Delete a token; agents that have joined with it keep running
    Delete {
        /// The token or its id
        token: String,
    },
}

/// The text that an agent needs to join: `ID.SECRET.HASH`, followed by `.HASH` for each further CA.
#[derive(Clone)]
pub(crate) struct Token {
    /// `ID.SECRET`, which a kubelet can use too.
    pub(crate) bearer: String,
    /// SHA-256 of the cluster's CA certificate, and of its successor if that does not sign yet.
    pub(crate) ca_hashes: Vec<[u8; 32]>,
}

pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    let limited = async { tokio::time::timeout(TIMEOUT, execute(arguments)).await };
    runtimes::one()?.block_on(limited).context("the server does not respond")?
}

async fn execute(arguments: &Arguments) -> Result<()> {
    let data_dir = data_dir::resolve(arguments.data_dir.as_deref())?;
    let cluster = kubeconfig::read(&kubeconfig::path(&data_dir)).await?;
    let client = https::client(cluster.clone())?;
    let secrets: Api<Secret> = Api::namespaced(client.clone(), "kube-system");
    let ca_hashes = ca_hashes(&cluster);
    match &arguments.command {
        Command::Create { ttl, description, print_join_command } => {
            let (id, secret, ca_hashes) = (random(ID_CHARACTERS), random(SECRET_CHARACTERS), ca_hashes?);
            let stored = stored(&id, &secret, config::parse_duration("--ttl", ttl)?, description)?;
            // Servers without a node have not created it.
            node::provisioner::create_class(&client).await.context("failed to create the default StorageClass")?;
            secrets.create(&PostParams::default(), &stored).await.context("failed to store the token")?;
            let token = Token { bearer: format!("{id}.{secret}"), ca_hashes };
            if *print_join_command {
                let server = cluster.cluster_url.to_string();
                println!("RAFTSMAN_TOKEN={token} raftsman agent --server {}", server.trim_end_matches('/'));
            } else {
                println!("{token}");
            }
        }
        Command::List => {
            let listed = secrets.list(&ListParams::default().fields(&format!("type={TYPE}"))).await?;
            println!("ID       EXPIRES                DESCRIPTION");
            for data in listed.into_iter().filter_map(|secret| secret.data) {
                let text = |key: &str| data.get(key).and_then(|bytes| str::from_utf8(&bytes.0).ok());
                let [id, description] = ["token-id", "description"].map(|key| text(key).unwrap_or_default());
                println!("{id:8} {:22} {description}", text("expiration").unwrap_or("never"));
            }
        }
        Command::Rotate { token } => {
            let (id, secret, ca_hashes) = (id_of(token)?, random(SECRET_CHARACTERS), ca_hashes?);
            let patch = Patch::Merge(json!({"data": {"token-secret": ByteString(secret.clone().into_bytes())}}));
            secrets.patch(&format!("bootstrap-token-{id}"), &PatchParams::default(), &patch).await?;
            println!("{}", Token { bearer: format!("{id}.{secret}"), ca_hashes });
        }
        Command::Delete { token } => {
            let id = id_of(token)?;
            secrets.delete(&format!("bootstrap-token-{id}"), &DeleteParams::default()).await?;
            println!("token {id} deleted");
        }
    }
    Ok(())
}

/// The hashes of the CA that signs certificates now, and of its successor. While the CA is replaced, the kubeconfig has the old and then
/// the new one, and the administrator's certificate shows which one signs. If that is from elsewhere, all count.
fn ca_hashes(cluster: &kube::Config) -> Result<Vec<[u8; 32]>> {
    let admin = STANDARD.decode(cluster.auth_info.client_certificate_data.as_deref().unwrap_or_default())?;
    let issuer = Facts::of(&String::from_utf8_lossy(&admin)).ok().map(|facts| facts.issuer);
    let trusted = cluster.root_cert.as_deref().unwrap_or_default();
    ensure!(!trusted.is_empty(), "the kubeconfig has no CA");
    let signer = trusted
        .iter()
        .position(|ca| Facts::of(&encode_certificate(ca)).is_ok_and(|facts| Some(facts.subject) == issuer));
    Ok(trusted.iter().skip(signer.unwrap_or(0)).map(|ca| hash(ca)).collect())
}

fn id_of(token: &str) -> Result<&str> {
    token.split('.').next().filter(|id| is_part(id, ID_CHARACTERS)).context("not the id of a token")
}

fn stored(id: &str, secret: &str, ttl: Duration, description: &str) -> Result<Secret> {
    let expiration = format!("{:.0}", Timestamp::now().checked_add(ttl).context("--ttl")?);
    let data = [
        ("token-id", id),
        ("token-secret", secret),
        ("description", description),
        ("usage-bootstrap-authentication", "true"),
        ("auth-extra-groups", TOKEN_GROUP),
    ];
    let data = data.into_iter().chain((!ttl.is_zero()).then_some(("expiration", expiration.as_str())));
    let string_data = Some(data.map(|(key, value)| (key.to_owned(), value.to_owned())).collect());
    let mut stored = Secret { type_: Some(TYPE.to_owned()), string_data, ..Secret::default() };
    stored.metadata.name = Some(format!("bootstrap-token-{id}"));
    Ok(stored)
}

fn random(characters: usize) -> String {
    (0..characters).map(|_| char::from(ALPHABET[rand::random_range(..ALPHABET.len())])).collect()
}

/// True if the text is a bootstrap token of Kubernetes: `ID.SECRET`.
pub(crate) fn is_bearer(text: &str) -> bool {
    text.split_once('.').is_some_and(|(id, secret)| is_part(id, ID_CHARACTERS) && is_part(secret, SECRET_CHARACTERS))
}

fn is_part(text: &str, characters: usize) -> bool {
    text.len() == characters && text.bytes().all(|byte| ALPHABET.contains(&byte))
}

impl fmt::Display for Token {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.bearer)?;
        self.ca_hashes.iter().try_for_each(|ca_hash| write!(out, ".{}", hex::encode(ca_hash)))
    }
}

impl FromStr for Token {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        let parse = || {
            let (bearer, rest) = text.trim().split_at_checked(ID_CHARACTERS + 1 + SECRET_CHARACTERS)?;
            let ca_hashes = rest.strip_prefix('.')?.split('.').map(unhex::<32>).collect::<Option<Vec<_>>>()?;
            is_bearer(bearer).then(|| Self { bearer: bearer.to_owned(), ca_hashes })
        };
        parse().context("--token: not a token that `raftsman token create` printed")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_has_at_least_one_hash() {
        let bearer = "abcdef.0123456789abcdef";
        for ca_hashes in [vec![[1; 32]], vec![[1; 32], [2; 32]]] {
            let text = Token { bearer: bearer.to_owned(), ca_hashes: ca_hashes.clone() }.to_string();
            let parsed: Token = text.parse().unwrap();
            assert_eq!((parsed.bearer.as_str(), parsed.ca_hashes), (bearer, ca_hashes));
            assert!(format!("{text}.").parse::<Token>().is_err());
        }
        assert!(bearer.parse::<Token>().is_err());
    }
}
