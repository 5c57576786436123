//! Says "disk" and the disk's name to a user who has said `sealblk disk`.
//!
//! The libraries know only volumes, by their ids and folders, and `sealblk disk` shares most commands with `sealblk volume`. So
//! the words are changed on their way out: in the help, in [`output::show`](super::output::show), in the log, in questions and in
//! errors. JSON never passes through here.
//!
//! | the text has | it becomes |
//! | --- | --- |
//! | `the volume is in use` | `the disk is in use` |
//! | `volume ID` or `volume DIR`, of a disk that the user has named | `disk NAME` |
//! | `DIR is in use`, of such a disk | `disk NAME is in use` |
//!
//! All else stays: commands in backticks, other paths, the ids of other volumes, lines about a deleted volume, and phrases that tell a disk from its
//! volume, such as `its volume`, `the old volume` and `the same volume`.

use std::ffi::OsString;
use std::path::Path;
use std::sync::{Mutex, OnceLock};

use clap::{Arg, Command};
use uuid::Uuid;

use manager::installed::DiskFile;
use model::DiskName;
use process::locks::lock;
use volume::Location;

/// Chooses the words of this process by its command line.
pub fn begin(command_line: impl Iterator<Item = OsString>) {
    let mut words = command_line.skip(1).map(|word| word.to_string_lossy().into_owned());
    let command = words.find(|word| !word.starts_with('-'));
    if command.as_deref() == Some("disk") {
        let arguments = words.skip(1).collect();
        let _ = OF_PROCESS.set(Mutex::new(DiskWords { arguments, disks: Vec::new() }));
    }
}

/// Whether the user has said `sealblk disk`.
pub fn says_disk() -> bool {
    OF_PROCESS.get().is_some()
}

/// The user's word for a volume, for labels and counts.
pub fn noun() -> &'static str {
    if says_disk() { "disk" } else { "volume" }
}

/// Notes the name by which the user knows the volume at `location`.
pub fn note_name(name: &DiskName, location: Location) {
    if let Some(words) = OF_PROCESS.get() {
        lock(words).disks.push(NamedDisk { name: name.clone(), location });
    }
}

/// Notes the name of a disk whose settings the user has named.
pub fn note_settings(name: &DiskName, settings: &DiskFile) {
    if let Some(location) = settings.location() {
        note_name(name, location);
    }
}

/// Puts a text for people into the user's words.
pub fn apply(text: &str) -> String {
    match OF_PROCESS.get() {
        Some(words) => lock(words).reword(text),
        None => text.to_owned(),
    }
}

/// Makes the help of `sealblk disk` and its subcommands speak of disks.
pub fn in_help(program: Command) -> Command {
    program.mut_subcommands(|command| if command.get_name() == "disk" { reword_command(command) } else { command })
}

fn reword_command(mut command: Command) -> Command {
    if let Some(about) = command.get_about() {
        let about = DiskWords::default().reword(&about.to_string());
        command = command.about(about);
    }
    command.mut_args(reword_argument).mut_subcommands(reword_command)
}

fn reword_argument(argument: Arg) -> Arg {
    let Some(help) = argument.get_help() else { return argument };
    let help = DiskWords::default().reword(&help.to_string());
    argument.help(help)
}

/// What a user of `sealblk disk` has typed, and the disks that these words have led to.
#[derive(Default)]
struct DiskWords {
    /// The words behind the subcommand.
    arguments: Vec<String>,
    disks: Vec<NamedDisk>,
}

/// A disk's name, and the place of its volume.
struct NamedDisk {
    name: DiskName,
    location: Location,
}

/// One word of a text, and the punctuation behind it.
#[derive(Clone, Copy, Default)]
struct Word<'a> {
    text: &'a str,
    end: &'a str,
}

impl DiskWords {
    fn reword(&self, text: &str) -> String {
        // The word in a text may then be the user's own, such as the name of a snapshot.
        let mut typed = self.arguments.iter().flat_map(|argument| argument.split([' ', '@']));
        if typed.any(|word| for_disk(Word::of(word).text).is_some()) {
            return text.to_owned();
        }
        let lines: Vec<String> = text.split('\n').map(|line| self.reword_line(line)).collect();
        lines.join("\n")
    }

    fn reword_line(&self, line: &str) -> String {
        // This host's settings may still name the volume from before a new key. That volume is deleted, and the disk is not.
        if DELETED.iter().any(|words| line.contains(words)) {
            return line.to_owned();
        }
        let mut parts = Vec::new();
        for (index, part) in line.split('`').enumerate() {
            let is_in_backticks = index % 2 == 1;
            parts.push(if is_in_backticks { part.to_owned() } else { self.reword_prose(part) });
        }
        parts.join("`")
    }

    fn reword_prose(&self, prose: &str) -> String {
        let words: Vec<Word<'_>> = prose.split(' ').map(Word::of).collect();
        let mut reworded: Vec<String> = prose.split(' ').map(str::to_owned).collect();
        for (index, word) in words.iter().enumerate() {
            let before = if index == 0 { Word::default() } else { words[index - 1] };
            let behind = if word.end.is_empty() { &words[index + 1..] } else { &[] };
            if word.text == "volume"
                && !matches!(before.text, "sealblk" | "or")
                && let Some(next) = behind.first()
                && let Some(name) = self.name_for(next.text)
            {
                reworded[index] = "disk".to_owned();
                reworded[index + 1] = name + next.end;
            } else if let Some(disk) = for_disk(word.text)
                && before.leads_to_noun()
                && !begins_with_place(behind)
            {
                reworded[index] = format!("{disk}{}", word.end);
            } else if before.text != "volume"
                && begins_with_state(behind)
                && let Some(disk) = self.disk_at(word.text)
            {
                reworded[index] = format!("disk {}", disk.name);
            }
        }
        reworded.join(" ")
    }

    /// What the user calls the volume or the snapshot that a word names. `None` for a volume that the user has not named.
    fn name_for(&self, word: &str) -> Option<String> {
        if let Some(disk) = self.disk_at(word) {
            return Some(disk.name.to_string());
        }
        if let Some((volume, snapshot)) = word.rsplit_once('@')
            && let Some(disk) = self.disk_at(volume)
        {
            return Some(format!("{}@{snapshot}", disk.name));
        }
        let is_name = self.disks.iter().any(|disk| disk.name.as_str() == word);
        let is_typed = self.arguments.iter().any(|argument| argument == word);
        (is_name || is_typed).then(|| word.to_owned())
    }

    fn disk_at(&self, place: &str) -> Option<&NamedDisk> {
        self.disks.iter().find(|disk| disk.is_at(Path::new(place)))
    }
}

impl NamedDisk {
    /// Whether `place` is the disk's folder, its id, or the folder of a copy, which has the id as its name.
    fn is_at(&self, place: &Path) -> bool {
        match &self.location {
            Location::Folder(dir) => dir == place || (id_in(dir).is_some() && id_in(dir) == id_in(place)),
            Location::Remote(id) => id_in(place) == Some(*id),
            Location::Snapshot { .. } => false,
        }
    }
}

impl<'a> Word<'a> {
    fn of(written: &'a str) -> Word<'a> {
        let text = written.trim_end_matches(['.', ',', ':', ';', ')', '?']);
        Word { text, end: &written[text.len()..] }
    }

    /// Whether a "volume" behind this word is a noun, and means the same as "disk".
    fn leads_to_noun(&self) -> bool {
        self.end.is_empty() && BEFORE_NOUN.iter().any(|word| word.eq_ignore_ascii_case(self.text))
    }
}

/// The form of "disk" for a form of "volume".
fn for_disk(word: &str) -> Option<&'static str> {
    match word {
        "volume" => Some("disk"),
        "volumes" => Some("disks"),
        "volume's" => Some("disk's"),
        _ => None,
    }
}

/// Whether words begin with an id, a path, or "in" and a path. A volume that is named like that need not be a disk.
fn begins_with_place(words: &[Word<'_>]) -> bool {
    let place = words.iter().find(|word| word.text != "in");
    place.is_some_and(|place| place.text.starts_with('/') || Uuid::try_parse(place.text).is_ok())
}

/// Whether words begin with a state of a disk, and not with something that a user has to look for in its folder.
fn begins_with_state(words: &[Word<'_>]) -> bool {
    let texts: Vec<&str> = words.iter().take(4).map(|word| word.text).collect();
    matches!(texts[..], ["is", "in", "use", ..] | ["is", "not", "a", "replicated"])
}

/// The id that is the last part of a path.
fn id_in(path: &Path) -> Option<Uuid> {
    let name = path.file_name()?.to_str()?;
    Uuid::try_parse(name).ok()
}

/// Set if the command line begins with `sealblk disk`.
static OF_PROCESS: OnceLock<Mutex<DiskWords>> = OnceLock::new();

/// The words by which a line says that a volume is gone.
const DELETED: [&str; 3] = ["was deleted", "is deleted", "a deleted volume"];

/// The words behind which "volume" becomes "disk". Behind others it may be a name, a command, or a volume beside the disk's own.
const BEFORE_NOUN: &[&str] = &[
    "a",
    "all",
    "another",
    "deleted",
    "each",
    "empty",
    "encrypted",
    "larger",
    "new",
    "one",
    "replicated",
    "several",
    "that",
    "the",
    "these",
    "this",
];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::Cli;

    const ID: &str = "6c1f1f0a-62b4-4f5e-9d55-3f2a9f2b8c11";

    /// A text in the words of a user who has named the disk `vm` with copies, and the disk `local` in a folder.
    fn reworded(text: &str, argument: &str) -> String {
        let disks = vec![
            NamedDisk { name: "vm".parse().unwrap(), location: Location::Remote(ID.parse().unwrap()) },
            NamedDisk { name: "local".parse().unwrap(), location: Location::Folder("/srv/data".into()) },
        ];
        DiskWords { arguments: vec![argument.to_owned()], disks }.reword(&text.replace("ID", ID))
    }

    #[test]
    fn volumes_become_disks_with_their_names() {
        for (text, expected) in [
            ("The volume's key.\nIt opens several volumes.\n", "The disk's key.\nIt opens several disks.\n"),
            ("cannot use volume ID: it is busy", "cannot use disk vm: it is busy"),
            ("volume /var/lib/sealblk/ID is encrypted", "disk vm is encrypted"),
            ("not the key of volume /srv/data@monday: no", "not the key of disk local@monday: no"),
            ("took snapshot a of volume vm. Writes waited", "took snapshot a of disk vm. Writes waited"),
            ("/srv/data is in use by process 7", "disk local is in use by process 7"),
            ("/srv/data is not a replicated volume: see", "disk local is not a replicated disk: see"),
        ] {
            assert_eq!(reworded(text, "vm"), expected);
        }
    }

    #[test]
    fn commands_paths_names_and_other_volumes_stay() {
        for text in [
            "run `sealblk volume delete ID --key 'a volume'`",
            "  sealblk volume rename ID vm",
            "there is no disk or volume rename",
            "volume ID was deleted: `sealblk volume delete ID` removes the copies that are left",
            "its PVC is bound to a deleted volume",
            "This volume is deleted. Its copies stay for its clones",
            "give the --volume of the Volume object",
            "restore the volume.json in /srv/data, or /srv/data/volume.json.spare",
            "/srv/data is empty: check that its drive is mounted",
            "recover the volume 00000000-62b4-4f5e-9d55-3f2a9f2b8c11 first",
            "the volume in /srv/other has the same key",
            "disk b has the same volume, and its volume is the old volume",
            "needed by: volume\nvolume  1 GiB  a  volume",
        ] {
            assert_eq!(reworded(text, "rename"), text.replace("ID", ID));
        }
        assert_eq!(reworded("cannot open copy of the volume", "copy of the volume"), "cannot open copy of the volume");
    }

    #[test]
    fn help_of_disk_never_says_volume() {
        let program = Cli::for_people();
        let disk = program.find_subcommand("disk").unwrap();
        for command in disk.get_subcommands().chain([disk]) {
            let of_arguments = command.get_arguments().chain(program.get_arguments()).filter_map(Arg::get_help);
            for text in of_arguments.chain(command.get_about()).map(ToString::to_string) {
                let says_volume = text.split(' ').any(|word| for_disk(Word::of(word).text).is_some());
                assert!(!says_volume, "disk {}: {text}", command.get_name());
            }
        }
    }
}
