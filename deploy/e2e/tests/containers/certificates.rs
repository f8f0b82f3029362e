//! Projected certificates and trust bundles, with OpenSSL as the signer.

use crate::cluster::{Cluster, IMAGE};
use anyhow::{Result, ensure};

const CREATE_CA: &str = r#"
openssl req -x509 -newkey ed25519 -nodes -subj /CN=ca -keyout ca.key -out ca.crt &&
jq -n --rawfile ca ca.crt '{apiVersion: "certificates.k8s.io/v1", kind: "ClusterTrustBundle", metadata: {name: "example.com:pods:1"},
    spec: {signerName: "example.com/pods", trustBundle: $ca}}' | kubectl create -f -
"#;

const ISSUE: &str = r#"
kubectl get podcertificaterequests -o json | jq '.items[0]' >request.json &&
jq -r .spec.stubPKCS10Request request.json | base64 -d |
    openssl x509 -req -inform der -subj /CN=pod -days 1 -CA ca.crt -CAkey ca.key -out pod.crt &&
time_of() { date -u -d "$(openssl x509 -in pod.crt -noout "$1" | cut -d= -f2) $2" +%FT%TZ; } &&
jq --rawfile chain pod.crt --arg start "$(time_of -startdate)" --arg last "$(time_of -enddate)" --arg renew "$(time_of -startdate '12 hours')" \
    '.status = {certificateChain: $chain, notBefore: $start, notAfter: $last, beginRefreshAt: $renew,
    conditions: [{type: "Issued", status: "True", reason: "Signed", message: "", lastTransitionTime: $start}]}' request.json |
    kubectl replace --subresource=status -f -
"#;

const DENY: &str = r#"
kubectl get podcertificaterequests --field-selector spec.podName=denied -o json |
    jq '.items[0] | .status.conditions = [{type: "Denied", status: "True", reason: "No", message: "", lastTransitionTime: (now | todate)}]' |
    kubectl replace --subresource=status -f -
"#;

pub(crate) fn a_pod_gets_a_certificate_and_the_trust_bundle_of_its_signer(cluster: &Cluster) -> Result<()> {
    let folder = cluster.shared("signer")?;
    let in_folder = |commands: &str| cluster.shell(&format!("cd {} && {commands}", folder.display()));
    in_folder(CREATE_CA)?;
    create_pod(cluster, "certified")?;
    in_folder(ISSUE)?;
    cluster.shell("kubectl wait --for=condition=Ready pod/certified --timeout=120s")?;

    let exec = "kubectl exec certified -- /bin/busybox";
    ensure!(cluster.shell(&format!("{exec} stat -Lc '%a %u' /tls/bundle"))?.trim() == "600 1000");
    in_folder(&format!(
        "{exec} cat /tls/ca >ca && {exec} cat /tls/bundle >bundle && openssl verify -CAfile ca bundle"
    ))?;
    ensure!(in_folder("openssl pkey -in bundle -pubout")? == in_folder("openssl x509 -in bundle -noout -pubkey")?);

    create_pod(cluster, "denied")?;
    cluster.shell(DENY)?;
    cluster
        .until_holds("kubectl get events --field-selector involvedObject.name=denied,reason=Denied", "was denied")?;
    cluster.shell("kubectl delete pod denied").map(drop)
}

/// Creates a pod, and waits until it has requested its certificate.
fn create_pod(cluster: &Cluster, name: &str) -> Result<()> {
    cluster.apply(&format!(
        r#"
apiVersion: v1
kind: Pod
metadata: {{name: {name}}}
spec:
  terminationGracePeriodSeconds: 1
  securityContext: {{runAsUser: 1000}}
  containers: [{{name: c, image: {IMAGE}, command: [/bin/busybox, sleep, "3600"], volumeMounts: [{{name: tls, mountPath: /tls}}]}}]
  volumes:
  - name: tls
    projected:
      sources:
      - clusterTrustBundle: {{signerName: example.com/pods, labelSelector: {{}}, path: ca}}
      - podCertificate: {{signerName: example.com/pods, keyType: ECDSAP256, credentialBundlePath: bundle}}
"#
    ))?;
    let events = format!("kubectl get events --field-selector involvedObject.name={name}");
    cluster.until_holds(&events, "not issued yet").map(drop)
}
