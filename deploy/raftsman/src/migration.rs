//! Moves a cluster from kube-apiserver and etcd to this program ([`import`]), and back ([`export`]). `deploy/MIGRATION.md` describes
//! the steps.
//!
//! Both commands convert a snapshot in memory, without a server: objects pass neither admission nor validation, and keep their uids,
//! timestamps and owners of fields. Both fill their directory as a whole or not at all.

pub(crate) mod export;
pub(crate) mod import;
mod layout;
#[cfg(test)]
mod tests;

use crate::backup::Target;
use anyhow::{Context, Result};
use std::io::BufWriter;
use std::path::Path;
use store::backup::Contents;

fn write_snapshot(contents: &Contents, file: &Path) -> Result<()> {
    let mut target = Target::create(file)?;
    contents.write(BufWriter::new(&mut target)).with_context(|| format!("cannot write {}", file.display()))?;
    target.commit()
}
