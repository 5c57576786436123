//! The commands that an administrator gives on one of the [`Nodes`].

use std::fs;
use std::path::Path;
use std::process::{Command, Output};

use super::{Nodes, name, succeed};

impl Nodes {
    /// Runs a `sealblk volume` subcommand on a node, for the volume that is served there. Returns its output, or its
    /// error.
    pub fn volume(&self, node: usize, subcommand: &str, arguments: &[&str]) -> Result<String, String> {
        self.volume_at(node, &self.place(node), subcommand, arguments)
    }

    /// The same, with the path of a copy or socket.
    pub fn volume_at(&self, node: usize, place: &Path, subcommand: &str, arguments: &[&str]) -> Result<String, String> {
        let output = self.volume_command(node, place, subcommand).args(arguments).output().expect("running sealblk");
        let text = |bytes| String::from_utf8(bytes).expect("text");
        if output.status.success() { Ok(text(output.stdout)) } else { Err(text(output.stderr)) }
    }

    /// A `sealblk volume` subcommand on a node, for the volume of a copy or socket.
    pub fn volume_command(&self, node: usize, place: &Path, subcommand: &str) -> Command {
        let mut command = self.command(node, "volume");
        command.arg(subcommand).arg(place);
        command
    }

    /// The command `sealblk volume delete` on a node.
    pub fn delete(&self, node: usize, arguments: &[&str]) -> Command {
        let mut command = self.command(node, "volume");
        command.args(["delete", &self.volume.to_string(), "--view", "file:views"]).args(arguments);
        self.nodes.identify(node, &mut command);
        command
    }

    /// The command `sealblk volume import` or `export` on a node, with or without a copy.
    pub fn image(&self, node: usize, subcommand: &str, file: &str) -> Command {
        let mut command = self.command(node, "volume");
        command.arg(subcommand);
        match node < self.nodes.count() {
            true => command.arg(self.copy(node)),
            false => command.args([&self.volume.to_string(), "--root", &name(node)]),
        };
        command.args([file, "--view", "file:views", "--key", "file:key"]);
        self.nodes.identify(node, &mut command);
        command
    }

    /// The command `sealblk volume export` or `revert` for a snapshot: by the copy on a node, or without one by the id.
    pub fn at_snapshot(&self, node: usize, subcommand: &str, snapshot: &str, arguments: &[&str]) -> Command {
        let volume = if node < self.nodes.count() { self.copy(node) } else { self.volume.to_string().into() };
        let mut command = self.command(node, "volume");
        command.arg(subcommand).arg(format!("{}@{snapshot}", volume.display())).args(arguments);
        command.args(["--view", "file:views", "--root", &name(node)]);
        self.nodes.identify(node, &mut command);
        command
    }

    /// `sealblk volume` on a node with these words, for any volume whose view is beside this one's.
    pub fn with_view(&self, node: usize, words: &str) -> Command {
        let mut command = self.command(node, "volume");
        command.args(words.split(' ')).args(["--view", "file:views"]);
        if !words.starts_with("create") && !words.starts_with("list") {
            command.args(["--root", &name(node)]);
        }
        self.nodes.identify(node, &mut command);
        command
    }

    /// `sealblk backup` on a node with these words, for any volume whose view is beside this one's.
    pub fn backup(&self, node: usize, words: &str) -> Command {
        let mut command = self.command(node, "backup");
        command.args(words.split(' ')).args(["--view", "file:views", "--root", &name(node)]);
        self.nodes.identify(node, &mut command);
        command
    }

    /// Exports each copy by itself, and checks its content.
    pub fn assert_each_copy_has(&self, expected: &[u8]) {
        for node in 0..self.nodes.count() {
            // The replica may still hold the copy itself.
            succeed(Command::new("cp").arg("-aT").arg(self.copy(node)).arg(self.path("backup")));
            self.volume_at(node, "backup".as_ref(), "export", &["copy", "--key", "file:key"]).unwrap();
            assert!(
                fs::read(self.path("copy")).unwrap() == expected,
                "the copy on {} in {:?}",
                name(node),
                self.view()
            );
            fs::remove_dir_all(self.path("backup")).unwrap();
        }
    }

    /// The command `sealblk volume resize` on a node, for a volume that is not served.
    pub fn resize(&self, node: usize, size: &str) -> Command {
        self.image(node, "resize", size)
    }

    /// `sealblk replica clean` on a node.
    pub fn clean(&self, node: usize, arguments: &[&str]) -> Output {
        let mut command = self.command(node, "replica");
        command.args(["clean", &name(node), "--view", "file:views"]).args(arguments);
        command.output().expect("running sealblk")
    }

    /// Runs `sealblk volume restore-view` or `salvage` on a node. Returns its output, or its error.
    pub fn recover(&self, node: usize, subcommand: &str) -> Result<String, String> {
        let output = self.recovery(node, subcommand, &self.volume.to_string()).output().expect("running sealblk");
        let text = |bytes| String::from_utf8(bytes).expect("text");
        if output.status.success() { Ok(text(output.stdout)) } else { Err(text(output.stderr)) }
    }

    /// The same command for any volume.
    pub fn recovery(&self, node: usize, subcommand: &str, id: &str) -> Command {
        let mut command = self.command(node, "volume");
        command.args([subcommand, "--id", id, "--view", "file:views", "--yes"]);
        self.nodes.identify(node, &mut command);
        command
    }

    /// The `volume scrub` command on a node.
    pub fn verify(&self, node: usize, arguments: &[&str]) -> Command {
        let mut command = self.command(node, "volume");
        command.args(["scrub", "--json"]).args(arguments).arg(self.place(node));
        command
    }
}
