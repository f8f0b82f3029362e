//! `raftsman leader`: moves the leadership of the store.

use crate::member::{Common, Request};
use anyhow::Result;
use clap::{Args, Subcommand};

/// Flags of `raftsman leader`.
#[derive(Args)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    common: Common,
}

#[derive(Subcommand)]
enum Command {
    /// Make a member the leader, for example before the present one stops
    Move {
        /// Name or id of the member
        member: String,
    },
}

pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    let Command::Move { member } = &arguments.command;
    arguments.common.send(&Request::Lead { member: member.clone() })
}
