//! The module `cluster` of a program without that feature: its commands take any arguments, and refuse.

use std::collections::HashMap;
use std::ffi::OsString;
use std::sync::Arc;

use clap::Args;
use uuid::Uuid;

use super::CliError;
use super::key_args::ClusterArgs;
use backup::Target;
use cluster_names::name::Namespace;
use cluster_names::{Access, WithoutCluster};
use health::status::acceptance::Accepted;
use health::status::gather::Question;
use health::status::site::cluster::ClusterFacts;
use manager::site::Site;
use model::View;
use tls::Configs;
use upkeep::VolumeLabel;

pub use refuse as back_up_pvcs;
pub use refuse as restore_pvcs;
pub use refuse as run_controller;
pub use refuse as run_csi;
pub use refuse as request_certificate;
pub use refuse as rotate_keys;
pub use refuse as verify_keys;

pub type CommandError = WithoutCluster;
pub type ControllerArgs = AnyArgs;
pub type CsiArgs = AnyArgs;
pub type PvcBackupArgs = AnyArgs;
pub type PvcRestoreArgs = AnyArgs;
pub type RequestArgs = AnyArgs;
pub type RotateArgs = AnyArgs;
pub type VerifyArgs = AnyArgs;

/// The arguments of a command that refuses, also to show its help.
#[derive(Args)]
#[command(disable_help_flag = true)]
pub struct AnyArgs {
    #[arg(hide = true, allow_hyphen_values = true)]
    words: Vec<OsString>,
}

impl AnyArgs {
    pub fn is_daemon(&self) -> bool {
        false
    }
}

pub fn refuse(_: AnyArgs) -> Result<(), CliError> {
    Err(WithoutCluster.into())
}

/// Does nothing, as no volume of this program is in a cluster.
pub fn follow_noted_moves(_: &Access, _: &Namespace) {}

/// False, as this program reads no kubeconfig.
pub fn runs_programs(_: &Access) -> bool {
    false
}

/// The cluster that a command for a whole site is meant for. This program never has one.
pub enum WholeCluster {}

impl WholeCluster {
    pub fn find(args: &ClusterArgs, _: impl FnOnce() -> bool) -> Result<Option<WholeCluster>, CliError> {
        let access = args.options().access;
        if access.kubeconfig.is_some() || access.context.is_some() { Err(WithoutCluster.into()) } else { Ok(None) }
    }

    pub fn save(&self, _: &super::key::wrapping::SaveArgs) -> Result<(), CliError> {
        match *self {}
    }

    pub fn load(&self, _: &super::key::load::LoadArgs) -> Result<(), CliError> {
        match *self {}
    }

    pub fn rotate(&self, _: &super::key::rotate::RotateArgs) -> Result<(), CliError> {
        match *self {}
    }

    pub fn recover(&self, _: super::TlsArgs, _: bool) -> Result<(), CliError> {
        match *self {}
    }
}

/// The cluster whose nodes and volumes a command lists. This program never has one.
pub enum ListedCluster {}

impl ListedCluster {
    pub fn find(_: &Access) -> Option<ListedCluster> {
        None
    }

    pub fn read(&mut self) -> Result<Site, CliError> {
        match *self {}
    }

    pub fn find_stale_views(&self, _: &mut Site) -> Result<(), CliError> {
        match *self {}
    }

    pub fn facts(&mut self, _: Arc<Configs>, _: Question) -> ClusterFacts {
        match *self {}
    }

    pub fn check_has_no_other_object(&self, _: &manager::Replicated) -> Result<(), CliError> {
        match *self {}
    }

    pub fn restore_holds(&self, _: &manager::Replicated) -> Result<bool, CliError> {
        match *self {}
    }

    pub fn unheard_node(&self) -> Option<model::NodeName> {
        match *self {}
    }

    pub fn change_accepted(&self, _: impl FnOnce(&mut Accepted)) -> Result<(), CliError> {
        match *self {}
    }

    pub fn note_destroyed(&self, _: &model::View) -> Result<(), CliError> {
        match *self {}
    }

    pub fn note_backups(&mut self, _: &Target, _: &HashMap<Uuid, usize>) -> Result<(), CliError> {
        match *self {}
    }

    pub fn label(&self, _: &View) -> VolumeLabel {
        match *self {}
    }
}
