//! The settings of the backed-up server, adapted to the restored one.

use crate::backup::named::Named;
use anyhow::{Context, Result};
use std::path::Path;
use store::backup::AttachedFile;
use toml::{Table, Value};

/// Settings that differ between the servers of a cluster, and that a restore cannot adapt.
const OF_ONE_MACHINE: [&str; 5] = ["bind-address", "advertise-address", "node-name", "node-ip", "pod-cidr"];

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
}
