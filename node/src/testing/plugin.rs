//! A shell script as the plugin of a credential provider.

use crate::CredentialProviders;
use serde_json::{Value, json};
use std::process::Command;
use std::{fs, io};

const VERSION: &str = "credentialprovider.kubelet.k8s.io/v1";

pub(crate) struct Plugin {
    pub(crate) folder: tempfile::TempDir,
}

impl Plugin {
    /// Creates a plugin that records its request and then runs these commands.
    pub(crate) fn new(commands: &str) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let script = format!("#!/bin/sh\n{{ cat; echo; }} >> \"$0.requests\"\n{commands}\n");
        // Another process writes it. A file cannot be run while a child of another test has inherited its descriptor.
        let mut shell = Command::new("sh");
        shell.args(["-c", r#"printf %s "$1" > "$0" && chmod +x "$0""#]).arg(folder.path().join("plugin")).arg(script);
        assert!(shell.status().unwrap().success());
        Self { folder }
    }

    /// Configures it for the images of `*.registry.test`. `settings` replace the defaults.
    pub(crate) fn providers(&self, settings: Value) -> io::Result<CredentialProviders> {
        let defaults = json!({"name": "plugin", "apiVersion": VERSION, "matchImages": ["*.registry.test"],
            "defaultCacheDuration": "1h"});
        let config = json!({"apiVersion": "kubelet.config.k8s.io/v1", "kind": "CredentialProviderConfig",
            "providers": [merged(defaults, &settings)]});
        let file = self.folder.path().join("config.json");
        fs::write(&file, config.to_string())?;
        CredentialProviders::read(&file, self.folder.path())
    }

    pub(crate) fn requests(&self) -> Vec<Value> {
        let text = fs::read_to_string(self.folder.path().join("plugin.requests")).unwrap_or_default();
        text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }
}

/// Commands that print a response with these fields. The shell expands variables in them.
pub(crate) fn respond(fields: Value) -> String {
    let response = merged(json!({"apiVersion": VERSION, "kind": "CredentialProviderResponse"}), &fields);
    format!("cat <<END\n{response}\nEND")
}

fn merged(mut object: Value, more: &Value) -> Value {
    object.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    object
}
