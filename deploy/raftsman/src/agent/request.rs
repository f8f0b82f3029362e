//! Requests certificates through the certificates API, as a kubelet does.

use crate::join::hash;
use anyhow::Result;
use api_machinery::certificates::{parse_request, request_der};
use api_machinery::machines;
use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use kube::api::PostParams;
use kube::{Api, Client, ResourceExt};
use rcgen::{CertificateParams, DnType, KeyPair, PublicKeyData};

/// The certificates of an agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Identity {
    /// The client with the rights of a kubelet.
    Node,
    /// The client that keeps routes and local volumes.
    Machine,
    /// The node's server.
    Serving,
}

/// The state of a request.
pub(super) enum Outcome {
    /// With the name of the request.
    Pending(String),
    /// With the certificate, PEM.
    Issued(String),
    /// With the reason.
    Rejected(String),
}

impl Identity {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Node => "node",
            Self::Machine => "machine",
            Self::Serving => "serving",
        }
    }

    pub(super) fn user(self, node: &str) -> String {
        format!("{}{node}", if self == Self::Machine { machines::USER_PREFIX } else { "system:node:" })
    }

    /// A request for this key. Its name follows from the key, so that an agent finds it again after a restart.
    pub(super) fn request(
        self,
        node: &str,
        serving_names: &[String],
        key: &KeyPair,
    ) -> Result<CertificateSigningRequest> {
        let (signer, group, purpose, names) = match self {
            Self::Node => ("kube-apiserver-client-kubelet", "system:nodes", "client auth", &[][..]),
            Self::Machine => ("kube-apiserver-client", machines::GROUP, "client auth", &[][..]),
            Self::Serving => ("kubelet-serving", "system:nodes", "server auth", serving_names),
        };
        let mut params = CertificateParams::new(names)?;
        params.distinguished_name.push(DnType::CommonName, self.user(node));
        params.distinguished_name.push(DnType::OrganizationName, group);
        let id = hash(&[node.as_bytes(), &key.subject_public_key_info()].concat());
        let mut csr = CertificateSigningRequest::default();
        csr.metadata.name = Some(format!("{}-csr-{}", self.name(), hex::encode(&id[..16])));
        csr.spec.request.0 = params.serialize_request(key)?.pem()?.into();
        csr.spec.signer_name = format!("kubernetes.io/{signer}");
        csr.spec.usages = Some(vec!["digital signature".to_owned(), purpose.to_owned()]);
        Ok(csr)
    }
}

/// Creates the request unless it exists.
pub(super) async fn submit(client: Client, csr: &CertificateSigningRequest) -> kube::Result<Outcome> {
    let api: Api<CertificateSigningRequest> = Api::all(client);
    let stored = match api.get_opt(&csr.name_any()).await? {
        Some(stored) => stored,
        None => api.create(&PostParams::default(), csr).await?,
    };
    let is_own = stored.spec.signer_name == csr.spec.signer_name && public_key(&stored) == public_key(csr);
    let status = stored.status.unwrap_or_default();
    let rejection =
        status.conditions.into_iter().flatten().find(|one| matches!(one.type_.as_str(), "Denied" | "Failed"));
    Ok(match (rejection, status.certificate.filter(|pem| !pem.0.is_empty())) {
        (Some(condition), _) => Outcome::Rejected(condition.message.unwrap_or(condition.type_)),
        (None, Some(pem)) => Outcome::Issued(String::from_utf8_lossy(&pem.0).into_owned()),
        (None, None) if is_own => Outcome::Pending(csr.name_any()),
        // The agent must not ask an administrator to approve it.
        (None, None) => Outcome::Rejected("another client has created a request with the same name".to_owned()),
    })
}

fn public_key(csr: &CertificateSigningRequest) -> Option<Vec<u8>> {
    let der = request_der(&csr.spec.request.0).ok()?;
    Some(parse_request(&der).ok()?.certification_request_info.subject_pki.raw.to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_agent_does_not_wait_for_a_foreign_request_with_the_name_of_its_own() {
        let [own_key, other_key] = [(); 2].map(|()| KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap());
        let request = |identity: Identity, key| identity.request("a", &[], key).unwrap();
        let own = request(Identity::Node, &own_key);
        for (mut earlier, waits) in [
            (request(Identity::Node, &own_key), true),
            (request(Identity::Node, &other_key), false),
            (request(Identity::Machine, &own_key), false),
        ] {
            let client = api_client::testing::Server::default().client();
            earlier.metadata = own.metadata.clone();
            submit(client.clone(), &earlier).await.unwrap();
            assert_eq!(matches!(submit(client, &own).await.unwrap(), Outcome::Pending(_)), waits);
        }
    }
}
