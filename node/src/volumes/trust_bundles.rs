//! Fetches the ClusterTrustBundles that the projected volumes of a pod select. A *selection* is the name of a bundle, or a signer
//! with a label selector.

use api_client::selector::matches_labels;
use api_machinery::certificates::pem;
use k8s_openapi::api::certificates::v1::ClusterTrustBundle;
use k8s_openapi::api::core::v1::ClusterTrustBundleProjection;
use kube::api::ListParams;
use kube::{Api, Client, Resource};
use std::collections::{BTreeMap, BTreeSet};

/// Different selections of one pod; further ones fail. Each needs a request at each update of the volumes.
const SELECTIONS_MAX: usize = 256;
/// Total length of the bundles that are read for one pod. Above it, the remaining selections fail.
const READ_BYTES_MAX: usize = 8 << 20;
/// The same limit for the selected ones. They stay in memory during an update, which all pods of a node can run at once.
const SELECTED_BYTES_MAX: usize = 2 << 20;

/// The lengths of the bundles of one pod so far.
#[derive(Default)]
struct Lengths {
    read_bytes: usize,
    selected_bytes: usize,
}

impl Lengths {
    fn are_allowed(&self) -> bool {
        self.read_bytes <= READ_BYTES_MAX && self.selected_bytes <= SELECTED_BYTES_MAX
    }
}

/// The certificates for each selection of a pod, in PEM. `None` if it matches no bundle.
#[derive(Debug, Default)]
pub struct TrustBundles(BTreeMap<String, Result<Option<String>, String>>);

impl TrustBundles {
    /// The number of requests that [`Self::fetch`] sends at most.
    pub fn requests_for(wanted: &[&ClusterTrustBundleProjection]) -> usize {
        wanted.iter().copied().map(key).collect::<BTreeSet<_>>().len().min(SELECTIONS_MAX)
    }

    /// Fetches the bundles. The error of a selection is returned only by [`Self::get`].
    pub async fn fetch(client: &Client, wanted: Vec<&ClusterTrustBundleProjection>) -> Self {
        let (mut found, mut lengths) = (BTreeMap::new(), Lengths::default());
        for projection in wanted {
            let key = key(projection);
            if found.len() < SELECTIONS_MAX && lengths.are_allowed() && !found.contains_key(&key) {
                found.insert(key, select(client, projection, &mut lengths).await);
            }
        }
        Self(found)
    }

    /// Returns the content of the file. It is empty if an optional selection matches no bundle.
    ///
    /// # Errors
    /// A request failed, a limit is exceeded, or a required selection matches no bundle. The latter has the kubelet's message.
    pub fn get(&self, projection: &ClusterTrustBundleProjection) -> Result<&str, String> {
        let found = self.0.get(&key(projection)).ok_or_else(too_many)?;
        match (found.as_ref().map_err(String::clone)?, &projection.name) {
            (Some(certificates), _) => Ok(certificates),
            (None, _) if projection.optional == Some(true) => Ok(""),
            (None, Some(name)) => Err(format!(
                "while getting ClusterTrustBundle: clustertrustbundle.certificates.k8s.io {name:?} not found"
            )),
            (None, None) => Err("combination of signerName and labelSelector matched zero ClusterTrustBundles".into()),
        }
    }
}

/// Equal for projections that select the same bundles.
fn key(projection: &ClusterTrustBundleProjection) -> String {
    serde_json::json!([projection.name, projection.signer_name, projection.label_selector]).to_string()
}

/// Returns the certificates of the selected bundles, each once. They are sorted, so that the file changes only with the bundles.
async fn select(
    client: &Client,
    projection: &ClusterTrustBundleProjection,
    lengths: &mut Lengths,
) -> Result<Option<String>, String> {
    let mut certificates: Option<BTreeSet<Vec<u8>>> = None;
    let add = |bundle: ClusterTrustBundle| {
        let is_selected = projection.name.is_some()
            || matches_labels(projection.label_selector.as_ref(), bundle.metadata.labels.as_ref());
        let bytes = bundle.spec.trust_bundle.len();
        lengths.read_bytes += bytes;
        lengths.selected_bytes += if is_selected { bytes } else { 0 };
        if is_selected && lengths.are_allowed() {
            let blocks = pem::blocks(bundle.spec.trust_bundle.as_bytes());
            certificates.get_or_insert_default().extend(blocks.map(|block| block.der));
        }
    };
    read(client, projection, add).await.map_err(|error| format!("failed to read ClusterTrustBundles: {error}"))?;
    if !lengths.are_allowed() {
        return Err(too_many());
    }
    Ok(certificates.map(|all| all.iter().map(|der| pem::encode_certificate(der)).collect()))
}

/// Calls `visit` with the named bundle if it exists, or else with all bundles of the signer.
async fn read(
    client: &Client,
    projection: &ClusterTrustBundleProjection,
    visit: impl FnMut(ClusterTrustBundle),
) -> kube::Result<()> {
    if let Some(name) = &projection.name {
        Api::all(client.clone()).get_opt(name).await?.into_iter().for_each(visit);
        return Ok(());
    }
    let signer = projection.signer_name.as_deref().unwrap_or_default();
    let params = ListParams::default().fields(&format!("spec.signerName={signer}"));
    let request = kube::core::Request::new(ClusterTrustBundle::url_path(&(), None)).list(&params);
    api_client::lists::for_each(client, request.map_err(kube::Error::BuildRequest)?, visit).await.map(drop)
}

fn too_many() -> String {
    format!("the pod has more than {SELECTIONS_MAX} selections of ClusterTrustBundles, or their bundles are too long")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::api::FakeApi;
    use serde_json::{Value, json};

    /// PEM with one block for each byte.
    fn text(certificates: &[u8]) -> String {
        certificates.iter().map(|content| pem::encode_certificate(&[*content])).collect()
    }

    fn bundle(name: &str, version: &str, text: String) -> (&'static str, Value) {
        let metadata = json!({"name": name, "labels": {"version": version}});
        ("clustertrustbundles", json!({"metadata": metadata, "spec": {"trustBundle": text}}))
    }

    /// The content for each projection, or its error.
    async fn contents(api: &FakeApi, projections: Vec<Value>) -> Vec<Result<String, String>> {
        let projections: Vec<ClusterTrustBundleProjection> = serde_json::from_value(projections.into()).unwrap();
        let bundles = TrustBundles::fetch(&api.client(), projections.iter().collect()).await;
        projections.iter().map(|one| bundles.get(one).map(str::to_owned)).collect()
    }

    // proves: AG-15
    #[tokio::test]
    async fn a_projection_gets_each_certificate_of_the_selected_bundles_once() {
        let commented = format!("a comment\n{}", text(&[3, 2]));
        let api = FakeApi::new([
            bundle("a", "new", commented),
            bundle("b", "new", text(&[2, 1])),
            bundle("c", "old", text(&[4])),
        ]);
        let by_labels = |selector: Value| json!({"signerName": "example.com/a", "labelSelector": selector});
        for (projection, wanted) in [
            (json!({"name": "a"}), Ok(text(&[2, 3]))),
            (by_labels(json!({"matchLabels": {"version": "new"}})), Ok(text(&[1, 2, 3]))),
            (by_labels(json!({})), Ok(text(&[1, 2, 3, 4]))),
            (by_labels(Value::Null), Err("matched zero ClusterTrustBundles")),
            (json!({"signerName": "example.com/a", "optional": true}), Ok(String::new())),
            (json!({"name": "gone"}), Err("\"gone\" not found")),
            (json!({"name": "gone", "optional": true}), Ok(String::new())),
        ] {
            match (contents(&api, vec![projection.clone()]).await.remove(0), wanted) {
                (Err(error), Err(end)) => assert!(error.ends_with(end), "{projection}: {error}"),
                (found, wanted) => assert_eq!(found, wanted.map_err(str::to_owned), "{projection}"),
            }
        }
    }

    #[tokio::test]
    async fn an_optional_bundle_that_cannot_be_read_is_not_empty() {
        let api =
            FakeApi::new([("clustertrustbundles", json!({"metadata": {"name": "a"}, "spec": "cannot be decoded"}))]);
        assert!(contents(&api, vec![json!({"name": "a", "optional": true})]).await[0].is_err());
    }

    #[tokio::test]
    async fn the_requests_and_bytes_for_one_pod_are_limited() {
        let api = FakeApi::new([bundle("long", "new", "x".repeat(1 << 20))]);
        let named =
            (0..=SELECTIONS_MAX).flat_map(|number| vec![json!({"name": number.to_string(), "optional": true}); 2]);
        let found = contents(&api, named.collect()).await;
        assert_eq!((api.reads(), found.iter().flatten().count()), (SELECTIONS_MAX, 2 * SELECTIONS_MAX));

        // Without a selector, the bundle is read but not selected.
        for (selector, allowed) in [(Value::Null, 8), (json!({}), 2)] {
            let of_signer =
                |number: usize| json!({"signerName": number.to_string(), "labelSelector": selector, "optional": true});
            let found = contents(&api, (0..10).map(of_signer).collect()).await;
            assert_eq!(found.iter().flatten().count(), allowed);
        }
    }
}
