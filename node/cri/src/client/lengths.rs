//! Limits the length of texts that runc quotes in its errors. containerd 1.6 crashes on an error of more than 4 MiB.

use crate::runtime::{Error, ErrorKind, Result};
use crate::types::{ContainerConfig, Profile};

/// The kernel's `MAX_ARG_STRLEN`, with pages of 4 KiB.
const ARGUMENT_BYTES_MAX: usize = 128 << 10;
/// The kernel's `PATH_MAX`.
const PATH_BYTES_MAX: usize = 4096;

pub(super) fn check_container(config: &ContainerConfig) -> Result<()> {
    check_command(&config.command)?;
    check_command(&config.args)?;
    let variables = config.envs.iter().map(|(name, value)| name.len() + value.len());
    check("an environment variable", variables, ARGUMENT_BYTES_MAX)?;

    let mounts = config.mounts.iter().flat_map(|mount| [&mount.container_path, &mount.host_path]);
    let devices = config.devices.iter().map(|device| &device.container_path);
    check("a path", mounts.chain(devices).chain([&config.working_dir]).map(String::len), PATH_BYTES_MAX)?;

    let security = &config.security;
    let profiles = security.app_armor.iter().chain([&security.seccomp]).filter_map(|profile| match profile {
        Profile::Localhost(name) => Some(name),
        _ => None,
    });
    let labels = security.selinux.iter().flat_map(|label| [&label.user, &label.role, &label.kind, &label.level]);
    let names = profiles.chain(labels).chain(&security.add_capabilities);
    check("a name in the security context", names.map(String::len), PATH_BYTES_MAX)
}

pub(super) fn check_command(words: &[String]) -> Result<()> {
    check("a command or argument", words.iter().map(String::len), ARGUMENT_BYTES_MAX)
}

fn check(subject: &str, mut lengths: impl Iterator<Item = usize>, bytes_max: usize) -> Result<()> {
    match lengths.find(|bytes| *bytes > bytes_max) {
        Some(bytes) => {
            Err(Error::new(ErrorKind::Other, format!("{subject} has {bytes} bytes; the limit is {bytes_max}")))
        }
        None => Ok(()),
    }
}
