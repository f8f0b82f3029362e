//! The procedures for several servers in the README, `deploy/RESTORE.md`, `deploy/MACHINES.md` and `deploy/ENCRYPTION.md`, with
//! the commands that these give. Needs root, for namespaces of its own.

#[path = "procedures/machines.rs"]
mod machines;

use anyhow::{Context, Result, ensure};
use e2e::servers::join_command;
use machines::Machines;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, KeyPair};
use serde_json::Value;
use std::fs;

const ALL: [&str; 3] = ["a", "b", "c"];
const ADDRESSES: [(&str, &str); 3] = [("a", "192.0.2.1"), ("b", "192.0.2.2"), ("c", "192.0.2.3")];
const CLUSTER: &str = "--initial-cluster a=https://a.example:2380,b=https://b.example:2380,c=https://c.example:2380";
const ENCRYPTION_KEYS: &str = "
kind: EncryptionConfiguration
apiVersion: apiserver.config.k8s.io/v1
resources:
- resources: [secrets]
  providers:
  - secretbox: {keys: [{name: key1, secret: MTExMTExMTExMTExMTExMTExMTExMTExMTExMTExMTE=}]}
  - identity: {}
";

#[test]
fn three_servers_are_restored_and_reject_one_that_is_restored_again() -> Result<()> {
    let mut machines = Machines::create()?;
    distribute_keys(&machines)?;
    start_cluster(&mut machines, &ALL, "")?;
    until_ready(&mut machines, &ALL)?;
    write(&mut machines, "a", "saved")?;
    machines.run("raftsman backup save monday --data-dir a; raftsman backup verify monday")?;
    machines.run("cp a/admin.kubeconfig old.kubeconfig")?;
    machines.kill(&ALL)?;

    let printed = restore(&machines, "a", "192.0.2.1", "")?;
    let id = printed.lines().find_map(|line| line.find("--restore-id ").map(|at| &line[at..])).context("no id")?;
    restore(&machines, "b", "192.0.2.2", id)?;
    restore(&machines, "c", "192.0.2.3", id)?;
    start_from_settings(&mut machines, &["a", "b"])?;
    // A majority is not enough for the first start.
    machines.retry("grep 'waiting for all restored members' a.log | grep c.example")?;
    start_from_settings(&mut machines, &["c"])?;
    until_ready(&mut machines, &ALL)?;
    machines.retry("kubectl --kubeconfig old.kubeconfig --request-timeout 20s get secret saved")?;

    // Only a and b have this write. If b could vote after its second restore, c would lead without it.
    machines.kill(&["c"])?;
    write(&mut machines, "a", "later")?;
    machines.kill(&["a", "b"])?;
    restore(&machines, "b", "192.0.2.2", id)?;
    start_from_settings(&mut machines, &["b", "c"])?;
    machines.until_one_fails(&["b"], "was restored again")?;
    start_from_settings(&mut machines, &["a"])?;
    read(&mut machines, "c", "later")?;

    empty(&machines, "b")?;
    join(&mut machines, "member replace b --data-dir a", "b", "--bind-address 192.0.2.2", 3)?;
    read(&mut machines, "b", "later")
}

/// The Secrets are encrypted, so only a server that got the key when it joined can read them.
#[test]
fn servers_join_change_their_addresses_and_continue_after_resets() -> Result<()> {
    let mut machines = Machines::create()?;
    machines.start("a", &format!("raftsman server {} --bind-address 192.0.2.1 --secrets-encryption", flags("a")))?;
    write(&mut machines, "a", "saved")?;
    join(&mut machines, "member add --data-dir a", "b", "--bind-address 192.0.2.2", 2)?;
    join(&mut machines, "member add --data-dir a", "c", "--bind-address 192.0.2.3 --secrets-encryption", 3)?;
    read(&mut machines, "c", "saved")?;
    machines.run("cmp a/pki/encryption.yaml b/pki/encryption.yaml; cmp a/pki/encryption.yaml c/pki/encryption.yaml")?;

    // A server that has joined needs neither its flags nor its token again.
    machines.kill(&["b"])?;
    machines.start("b", "raftsman server --data-dir b")?;
    read(&mut machines, "b", "saved")?;

    // One of several servers gets a new address.
    machines.kill(&["c"])?;
    change_address(&machines, "192.0.2.3", "192.0.2.13")?;
    machines.start("c", "raftsman server --data-dir c")?;
    machines.until_one_fails(&["c"], "listen on")?;
    empty(&machines, "c")?;
    join(&mut machines, "member replace c --data-dir a", "c", "--bind-address 192.0.2.13", 3)?;

    // The first server continues alone, with a new address.
    machines.kill(&ALL)?;
    machines.run("raftsman member reset --data-dir a")?;
    change_address(&machines, "192.0.2.1", "192.0.2.11")?;
    start_from_settings(&mut machines, &["a"])?;
    machines.until_one_fails(&["a"], "listen on")?;
    machines.run("sed -i s/192.0.2.1/192.0.2.11/g a/settings.toml")?;
    start_from_settings(&mut machines, &["a"])?;
    until_ready(&mut machines, &["a"])?;
    empty(&machines, "b")?;
    join(&mut machines, "member add --data-dir a", "b", "--bind-address 192.0.2.2", 2)?;
    write(&mut machines, "b", "later")?;

    // A server that has joined does the same.
    machines.kill(&["a", "b"])?;
    machines.run("raftsman member reset --data-dir b")?;
    change_address(&machines, "192.0.2.2", "192.0.2.12")?;
    machines.run("sed -i s/192.0.2.2/192.0.2.12/g b/joined.toml")?;
    machines.start("b", "raftsman server --data-dir b")?;
    until_ready(&mut machines, &["b"])?;
    empty(&machines, "c")?;
    join(&mut machines, "member add --data-dir b", "c", "--bind-address 192.0.2.13", 2)?;
    read(&mut machines, "c", "saved later")
}

#[test]
fn a_new_cluster_encrypts_secrets_only_with_keys_that_were_copied_to_all_servers() -> Result<()> {
    let mut machines = Machines::create()?;
    distribute_keys(&machines)?;
    start_cluster(&mut machines, &ALL, "--secrets-encryption")?;
    machines.until_one_fails(&ALL, "the other servers could not read Secrets")?;
    machines.run("for name in a b c; do test ! -e $name/pki/encryption.yaml; done")?;

    fs::write(machines.path("keys.yaml"), ENCRYPTION_KEYS)?;
    machines.run("for name in a b c; do install -m 600 keys.yaml $name/pki/encryption.yaml; done")?;
    start_cluster(&mut machines, &ALL, "--secrets-encryption")?;
    write(&mut machines, "a", "saved")?;
    until_ready(&mut machines, &["c"])?;
    let printed = machines.retry("raftsman reencrypt --data-dir c")?;
    ensure!(printed.contains("secrets: 0 encrypted again, 1 unchanged, 0 unreadable"), "{printed}");
    Ok(())
}

/// The steps are those of "Expired CAs" and "The front-proxy CA" in `deploy/MACHINES.md`.
#[test]
fn three_servers_recover_from_expired_authorities() -> Result<()> {
    let mut machines = Machines::create()?;
    distribute_keys(&machines)?;
    start_cluster(&mut machines, &ALL, "")?;
    until_ready(&mut machines, &ALL)?;
    write(&mut machines, "a", "saved")?;
    machines.kill(&ALL)?;
    expire_authorities(&machines)?;
    start_cluster(&mut machines, &["a", "b"], "")?;
    machines.retry("for name in a b; do grep 'the store CA has expired' $name.log; done")?;

    machines.run("for name in a b c; do raftsman certificate renew store-ca --data-dir $name; done")?;
    start_cluster(&mut machines, &["c"], "")?;
    machines.retry("raftsman certificate rotate-ca --data-dir a")?;
    machines.run("raftsman certificate rotate-ca --remove-old --data-dir a")?;
    for name in ALL {
        read(&mut machines, name, "saved")?;
    }

    machines.run("rm [abc]/pki/front-proxy-ca.crt")?;
    let created = machines.retry("for name in a b c; do cat $name/pki/front-proxy-ca.crt; done")?;
    let (kubectl, map) = (kubectl("a"), "-n kube-system configmap extension-apiserver-authentication");
    machines.retry(&format!(r#"{kubectl} patch {map} -p '{{"data":{{"requestheader-client-ca-file":null}}}}'"#))?;
    let get = format!("{kubectl} get {map} -o 'jsonpath={{.data.requestheader-client-ca-file}}'");
    machines.until(|machines| {
        let published = machines.run(&get)?;
        ensure!(sorted_lines(&published) == sorted_lines(&created), "other CAs than the new ones: {published}");
        Ok(())
    })?;
    machines.retry("for name in a b c; do raftsman certificate check --data-dir $name; done").map(drop)
}

/// The flags for the first start of a server, except for its address.
fn flags(name: &str) -> String {
    format!("--data-dir {name} --name {name} --no-node")
}

/// Prepares the keys of a new cluster whose peer URLs have DNS names.
fn distribute_keys(machines: &Machines) -> Result<()> {
    machines.run("raftsman pki --server a=a.example --server b=b.example --server c=c.example")?;
    machines.run("for name in a b c; do mkdir $name; cp -a pki $name/pki; done").map(drop)
}

/// Starts servers of [`CLUSTER`].
fn start_cluster(machines: &mut Machines, names: &[&str], further: &str) -> Result<()> {
    for (name, address) in ADDRESSES.into_iter().filter(|(name, _)| names.contains(name)) {
        let addresses = format!("--bind-address {address} --listen-peer-urls https://{address}:2380");
        machines.start(name, &format!("raftsman server {} {addresses} {CLUSTER} {further}", flags(name)))?;
    }
    Ok(())
}

fn start_from_settings(machines: &mut Machines, names: &[&str]) -> Result<()> {
    names.iter().try_for_each(|name| machines.start(name, &format!("raftsman server --config {name}/settings.toml")))
}

/// Starts a server with the command that `raftsman INVITATION` prints, and waits until its cluster has this number of voters.
fn join(machines: &mut Machines, invitation: &str, name: &str, further: &str, voters: usize) -> Result<()> {
    let printed = machines.retry(&format!("raftsman {invitation}"))?;
    let (token, contact) = join_command(&printed)?;
    machines.start(name, &format!("RAFTSMAN_TOKEN={token} raftsman server {contact} {} {further}", flags(name)))?;
    until_ready(machines, &[name])?;
    let is_voter = |member: &Value| member["role"] != "learner" && member["lagEntries"].is_u64();
    machines.until(|machines| {
        let printed = machines.run(&format!("raftsman member list -o json --data-dir {name}"))?;
        let listed: Value = serde_json::from_str(&printed)?;
        let members = listed["members"].as_array().context("no members")?;
        ensure!(members.len() == voters && members.iter().all(is_voter), "not {voters} voters: {listed}");
        Ok(())
    })
}

/// Empties a data directory, as in step 2 of `deploy/RESTORE.md`.
fn empty(machines: &Machines, name: &str) -> Result<()> {
    let others = "! -name node ! -name images ! -name backups";
    machines.run(&format!("find {name} -mindepth 1 -maxdepth 1 {others} -exec rm -r {{}} +")).map(drop)
}

/// Steps 2 and 3 of `deploy/RESTORE.md`, with the backup of server `a`. Returns the output of the restore.
fn restore(machines: &Machines, name: &str, address: &str, id: &str) -> Result<String> {
    empty(machines, name)?;
    let printed = machines.run(&format!("raftsman restore monday --data-dir {name} --name {name} {CLUSTER} {id}"))?;
    machines.run(&format!("sed -i s/192.0.2.1/{address}/g {name}/settings.toml"))?;
    Ok(printed)
}

fn change_address(machines: &Machines, old: &str, new: &str) -> Result<()> {
    machines.run(&format!("ip address delete {old}/32 dev lo; ip address add {new}/32 dev lo")).map(drop)
}

/// Gives all servers expired certificates for the keys of their CAs.
fn expire_authorities(machines: &Machines) -> Result<()> {
    for authority in ["ca", "store-ca", "front-proxy-ca"] {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, format!("raftsman-{authority}"));
        params.not_before = rcgen::date_time_ymd(2011, 1, 1);
        params.not_after = rcgen::date_time_ymd(2021, 1, 1);
        for name in ALL {
            let path = machines.path(&format!("{name}/pki/{authority}.crt"));
            let key = KeyPair::from_pem(&fs::read_to_string(path.with_extension("key"))?)?;
            fs::write(path, params.self_signed(&key)?.pem())?;
        }
    }
    Ok(())
}

fn sorted_lines(text: &str) -> Vec<&str> {
    let mut lines: Vec<&str> = text.lines().filter(|line| !line.is_empty()).collect();
    lines.sort_unstable();
    lines
}

/// The command for the administrator of a server.
fn kubectl(name: &str) -> String {
    format!("kubectl --kubeconfig {name}/admin.kubeconfig --request-timeout 20s")
}

fn until_ready(machines: &mut Machines, names: &[&str]) -> Result<()> {
    names.iter().try_for_each(|name| machines.retry(&format!("{} get --raw /readyz", kubectl(name))).map(drop))
}

/// Creates a Secret through a server. An attempt that failed may have created it, too.
fn write(machines: &mut Machines, name: &str, secret: &str) -> Result<()> {
    let kubectl = kubectl(name);
    machines.retry(&format!("{kubectl} create secret generic {secret} || {kubectl} get secret {secret}")).map(drop)
}

/// Waits until a server returns these Secrets.
fn read(machines: &mut Machines, name: &str, secrets: &str) -> Result<()> {
    machines.retry(&format!("{} get secret {secrets}", kubectl(name))).map(drop)
}
