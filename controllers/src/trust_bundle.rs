//! Publishes the CA of the API server as a ClusterTrustBundle (kube-controller-manager:
//! `kube-apiserver-serving-clustertrustbundle-publisher-controller`).

use crate::Context;
use crate::objects::{delete_exactly, name};
use api_client::worker::{self, Next};
use api_client::{Key, Queue};
use k8s_openapi::api::certificates::v1::ClusterTrustBundle;
use kube::Api;
use kube::api::PostParams;
use sha2::{Digest, Sha256};

const NAME: &str = "kube-apiserver-serving-clustertrustbundle-publisher";
const SIGNER: &str = "kubernetes.io/kube-apiserver-serving";

pub fn start(context: &Context) {
    let queue = Queue::new(NAME);
    let keys = queue.clone();
    let enqueue = move || keys.add(Key::new("", SIGNER));
    enqueue();
    context.on_new_root_ca(enqueue.clone());
    context.informers.trust_bundles.on_list(enqueue.clone());
    context.informers.trust_bundles.on_change(move |_| enqueue());
    let (own, api) = (context.clone(), Api::all((context.client_for)(NAME)));
    worker::start(&queue, 1, &context.supervisor, move |_| publish(own.clone(), api.clone()));
}

/// Writes the current bundle, then deletes the others of the signer.
async fn publish(context: Context, api: Api<ClusterTrustBundle>) -> Result<Next, kube::Error> {
    let (pem, bundles) = (context.options.root_ca_pem.borrow().clone(), context.informers.trust_bundles.index());
    let current = format!("{}:{}", SIGNER.replace('/', ":"), &hex::encode(Sha256::digest(&pem))[..24]);
    let stored = bundles.get(&Key::new("", &current));
    let mut wanted = stored.as_deref().cloned().unwrap_or_default();
    wanted.metadata.name = Some(current.clone());
    wanted.spec.signer_name = Some(SIGNER.to_owned());
    wanted.spec.trust_bundle = pem;
    match stored {
        None => drop(api.create(&PostParams::default(), &wanted).await?),
        Some(stored) if *stored != wanted => drop(api.replace(&current, &PostParams::default(), &wanted).await?),
        Some(_) => {}
    }
    for bundle in bundles.list() {
        if bundle.spec.signer_name == wanted.spec.signer_name && name(&bundle.metadata) != current {
            delete_exactly(&api, &bundle.metadata).await?;
        }
    }
    Ok(Next::Wait)
}
