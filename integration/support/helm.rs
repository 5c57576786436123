//! Helm, and the chart that `make chart` builds.

use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

use crate::cluster::Cluster;
use crate::nodes::succeed;
use crate::paths::{repository, scratch_folder};

/// A newly built chart, and the way to install it in a cluster.
pub struct Helm {
    pub chart: String,
    program: PathBuf,
    kubeconfig: PathBuf,
    home: TempDir,
}

/// The chart and the manifests of an earlier release.
pub struct ReleasedChart {
    pub chart: String,
    pub deploy: String,
}

impl Helm {
    pub fn new(cluster: &Cluster) -> Helm {
        let home = TempDir::new_in(scratch_folder()).expect("a directory for Helm");
        let chart = printed(Command::new(repository().join("deploy/chart/build")).arg(home.path()));
        Helm { chart, program: program(), kubeconfig: cluster.admin_kubeconfig(), home }
    }

    /// Builds the chart of a released commit with this image, and returns its path and the folder of its manifests.
    pub fn released(&self, commit: &str, image: &str) -> ReleasedChart {
        let source = self.home.path().join(commit);
        let script = r#"mkdir "$2" && git -c safe.directory='*' archive "$1" deploy Cargo.toml LICENSE | tar --extract --directory "$2"
                        "$2/deploy/image/name" "$3" && "$2/deploy/chart/build" "$2""#;
        let mut build = Command::new("sh");
        build.args(["-ec", script, "sh", commit]).arg(&source).arg(image).current_dir(repository());
        ReleasedChart { chart: printed(&mut build), deploy: source.join("deploy").display().to_string() }
    }

    /// Runs a command of the manual, with today's chart in place of the one that it names.
    pub fn run_documented(&self, line: &str, more: &[&str]) -> String {
        let words = line.split_whitespace().skip(1).filter(|word| *word != "\\");
        let words: Vec<&str> = words.map(|word| if word.ends_with(".tgz") { &self.chart } else { word }).collect();
        self.run(&[&words, more].concat())
    }

    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(&self.program);
        command.args(arguments).arg("--kubeconfig").arg(&self.kubeconfig).env("HOME", self.home.path());
        command
    }

    /// Runs a command that must succeed, and returns its output.
    pub fn run(&self, arguments: &[&str]) -> String {
        printed(&mut self.command(arguments))
    }
}

/// The path of Helm, which is fetched if this user does not have it yet.
pub fn program() -> PathBuf {
    Path::new(&printed(&mut Command::new(repository().join(".ci/helm")))).to_owned()
}

fn printed(command: &mut Command) -> String {
    String::from_utf8(succeed(command).stdout).expect("text").trim().to_owned()
}
