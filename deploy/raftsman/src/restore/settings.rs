//! The settings of the backed-up server, adapted to the restored one.

use crate::backup::named::Named;
use crate::{config, local_socket, status};
use anyhow::{Context, Result};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::path::Path;
use std::time::Duration;
use store::backup::AttachedFile;
use toml::{Table, Value};

/// Settings that differ between the servers of a cluster, and that a restore cannot adapt.
const OF_ONE_MACHINE: [&str; 5] = ["bind-address", "advertise-address", "node-name", "node-ip", "pod-cidr"];
/// Time for a connection to an old server. It allows for one lost packet.
const PROBE_MAX: Duration = Duration::from_secs(2);

/// A configuration file in a backup.
pub(super) struct Settings(Table);

impl Settings {
    pub(super) fn parse(content: &[u8]) -> Result<Self> {
        let text = std::str::from_utf8(content).context("the settings in the backup")?;
        Ok(Self(text.parse().context("the settings in the backup")?))
    }

    /// The server's name, if it was set.
    pub(super) fn name(&self) -> Option<String> {
        self.0.get("name")?.as_str().map(str::to_owned)
    }

    /// A warning if the settings are those of a server with another name, and some of them differ between machines.
    pub(super) fn warning_for(&self, name: &str) -> Option<String> {
        let source = self.name().unwrap_or_else(|| "default".to_owned());
        let found: Vec<String> =
            OF_ONE_MACHINE.into_iter().filter_map(|key| Some(format!("{key} = {}", self.0.get(key)?))).collect();
        (source != name && !found.is_empty())
            .then(|| format!("the backup is from the server {source:?}; check these settings: {}", found.join(", ")))
    }

    /// A warning for each named path that this machine lacks.
    ///
    /// The operator must put the file there. The setting is not changed to the copy in `pki`: a relative path in that copy, such as
    /// `ca.crt` in a webhook's kubeconfig, would then name a file of the cluster. The restore does not write to the original path
    /// either, because a crafted backup could then create any file.
    pub(super) fn missing_paths(&self, data_dir: &Path, files: &[AttachedFile]) -> Vec<String> {
        let warning = |named: Named| {
            let remedy = match named.has_copy(files) {
                true => format!("copy {} there before the start", data_dir.join(named.copy_name()).display()),
                false => "put it there before the start; the backup has no copy".to_owned(),
            };
            format!("{} = {:?} is missing: {remedy}", named.setting, named.path)
        };
        Named::all(&self.0).into_iter().filter(|named| !named.path.exists()).map(warning).collect()
    }

    /// If the original server still runs, as in a test of a backup, keeps the restored one from taking its agents and volumes.
    /// Returns warnings.
    pub(super) fn protect_original(&mut self) -> Vec<String> {
        let mut warnings = Vec::new();
        let data_dir = self.0.get("data-dir").and_then(Value::as_str).unwrap_or(config::DATA_DIR);
        let mut is_running = local_socket::is_open(Path::new(data_dir), status::SOCKET);
        if let Some(address) = self.responding("virtual-address") {
            is_running = true;
            self.0.remove("virtual-address");
            warnings.push(format!(
                "removed virtual-address = \"{address}\", because a server responds there; add it again only after all old servers \
                 have stopped"
            ));
        }
        if is_running && self.0.insert("no-node".to_owned(), Value::from(true)) != Some(Value::from(true)) {
            warnings.push(
                "set no-node = true, because an old server runs, and restored pods would write to its volumes"
                    .to_owned(),
            );
        }
        // Only a warning, because a load balancer responds without a server, too.
        if let Some(address) = self.responding("advertise-address") {
            warnings.push(format!(
                "advertise-address = \"{address}\" already responds; if that is an old server, change the setting, or the new \
                 admin.kubeconfig can lead to the old cluster"
            ));
        }
        warnings
    }

    /// The address in this setting, if it accepts connections at the port of the API.
    fn responding(&self, key: &str) -> Option<IpAddr> {
        let port = self.0.get("secure-port").and_then(|port| u16::try_from(port.as_integer()?).ok());
        let api = SocketAddr::new(self.0.get(key)?.as_str()?.parse().ok()?, port.unwrap_or(config::SECURE_PORT));
        TcpStream::connect_timeout(&api, PROBE_MAX).ok().map(|_| api.ip())
    }

    /// The settings with a new data directory, name and cluster.
    pub(super) fn adapted(mut self, data_dir: &Path, name: &str, initial_cluster: Option<&str>) -> Result<String> {
        let data_dir = std::path::absolute(data_dir)?;
        let data_dir = data_dir.to_str().context("the data directory has a name that is not UTF-8")?;
        self.0.insert("data-dir".to_owned(), Value::from(data_dir));
        self.0.insert("name".to_owned(), Value::from(name));
        // The backup has this file, and the restore writes it to the place where the server looks for it.
        self.0.remove("encryption-provider-config");
        match initial_cluster {
            Some(members) => {
                self.0.insert("initial-cluster".to_owned(), Value::from(members));
                // The old addresses may be those of another member.
                let own = crate::config::parse_cluster(members)?;
                let own: Vec<String> =
                    own.into_iter().filter(|(member, _)| member == name).map(|(_, url)| url).collect();
                self.0.insert("listen-peer-urls".to_owned(), Value::from(own.join(",")));
            }
            None => {
                self.0.remove("initial-cluster");
                self.0.remove("listen-peer-urls");
            }
        }
        toml::to_string(&self.0).context("the settings cannot be written")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BEFORE: &str = "data-dir = \"/old\"\nname = \"a\"\nservice-cidr = \"10.1.0.0/16\"\n\
                          initial-cluster = \"a=https://a:1,b=https://b:1\"\nlisten-peer-urls = \"https://a:1\"\n\
                          encryption-provider-config = \"/old-keys.yaml\"\n";

    fn adapted(name: &str, initial_cluster: Option<&str>) -> Table {
        let settings = Settings::parse(BEFORE.as_bytes()).unwrap();
        settings.adapted(Path::new("/new"), name, initial_cluster).unwrap().parse().unwrap()
    }

    #[test]
    fn the_addresses_of_another_server_are_reported() {
        let settings = Settings::parse(b"name = 'a'\nbind-address = '10.0.0.1'").unwrap();
        assert_eq!(settings.warning_for("a"), None);
        let warning = settings.warning_for("b").unwrap();
        assert!(warning.ends_with("bind-address = \"10.0.0.1\""), "{warning}");
        assert_eq!(Settings::parse(BEFORE.as_bytes()).unwrap().warning_for("b"), None);
    }

    #[test]
    fn named_paths_that_the_machine_lacks_are_reported_with_their_copies() {
        let text = "audit-policy-file = '/missing/a'\nkubelet-config = '/missing/b'\nscheduler-config = '/'";
        let files = [AttachedFile { name: "pki/audit-policy-file".to_owned(), content: Vec::new() }];
        let warnings = Settings::parse(text.as_bytes()).unwrap().missing_paths(Path::new("/new"), &files);
        let expected = [
            r#"audit-policy-file = "/missing/a" is missing: copy /new/pki/audit-policy-file there before the start"#,
            r#"kubelet-config = "/missing/b" is missing: put it there before the start; the backup has no copy"#,
        ];
        assert_eq!(warnings, expected);
    }

    #[test]
    fn a_lone_server_forgets_the_cluster_that_it_was_part_of() {
        let expected = "data-dir = \"/new\"\nname = \"a\"\nservice-cidr = \"10.1.0.0/16\"";
        assert_eq!(adapted("a", None), expected.parse().unwrap());
    }

    #[test]
    fn a_member_of_a_new_cluster_listens_where_the_others_look_for_it() {
        let settings = adapted("c", Some("c=https://c:2,d=https://d:2"));
        assert_eq!(settings["listen-peer-urls"].as_str(), Some("https://c:2"));
        assert_eq!(settings["initial-cluster"].as_str(), Some("c=https://c:2,d=https://d:2"));
    }

    #[test]
    fn an_original_on_another_machine_is_found_by_its_addresses() {
        let api = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        for (key, loses_node) in [("virtual-address", true), ("advertise-address", false)] {
            let text =
                format!("data-dir = '/old'\n{key} = '127.0.0.1'\nsecure-port = {}", api.local_addr().unwrap().port());
            let mut settings = Settings::parse(text.as_bytes()).unwrap();
            assert!(settings.protect_original().concat().contains(key));
            assert_eq!(settings.0.contains_key("no-node"), loses_node);
        }
    }

    #[test]
    fn a_relative_data_directory_is_saved_as_an_absolute_one() {
        let text = toml::from_str::<config::Settings>("data-dir = 'd'").unwrap().to_toml().unwrap();
        assert!(text.contains("data-dir = \"/"), "{text}");
    }

    #[test]
    fn a_relative_backup_directory_is_saved_as_an_absolute_one() {
        let text = toml::from_str::<config::Settings>("backup-dir = 'b'").unwrap().to_toml().unwrap();
        assert!(text.contains("backup-dir = \"/"), "{text}");
    }
}
