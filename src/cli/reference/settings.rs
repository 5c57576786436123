//! The page of settings files, from the options of the commands that take `--config`.

use clap::{Arg, Command};

use super::markdown::Page;
use super::{arguments, full_name, visible_commands};
use manager::defaults;
use manager::installed::{DISKS, REPLICA};

/// Writes `settings.md`.
pub fn page(program: &Command) -> Page {
    let mut page = Page::new("Settings");
    page.paragraph(INTRODUCTION);
    page.code("yaml", EXAMPLE);
    page.paragraph(RULES);
    for command in visible_commands(program) {
        if command.get_arguments().any(is_config) {
            add_file(&mut page, command);
        }
    }
    add_defaults(&mut page, program);
    page
}

/// Adds the settings of a command that takes `--config`.
fn add_file(page: &mut Page, command: &Command) {
    let (heading, file) = match command.get_name() {
        "serve" => ("A disk", format!("{DISKS}/NAME.yaml")),
        "replica" => ("The replica", REPLICA.to_owned()),
        "upkeep" => ("Upkeep", crate::cli::upkeep::SETTINGS.to_owned()),
        name => panic!("`{name}` takes --config: name its settings file here"),
    };
    page.heading(2, heading);
    page.paragraph(&format!("`{file}` contains the options of `{}`.", full_name(command)));
    let settings = arguments::visible(command).filter(|argument| !is_config(argument));
    let rows: Vec<_> = settings.map(row).collect();
    page.table(HEADER, &rows);
}

/// Adds the settings of `defaults.yaml`. Most are options of `sealblk serve`, too.
fn add_defaults(page: &mut Page, program: &Command) {
    page.heading(2, "Defaults of a host");
    page.paragraph(&format!(
        "`{}` supplies the options that a command for a replicated volume, or a service, leaves out.\n\
         Paths are relative to this file. `{variable}=FILE` in the environment names another file, and `{variable}=` none.",
        defaults::DEFAULTS,
        variable = defaults::VARIABLE,
    ));
    let serve = program.find_subcommand("serve").unwrap();
    let mut rows = Vec::new();
    for name in defaults::NAMES {
        let option = serve.get_arguments().find(|argument| argument.get_long() == Some(name));
        rows.push(match (*name, option) {
            ("view", _) => VIEW.map(str::to_owned),
            ("wrapping-key", _) => WRAPPING_KEY.map(str::to_owned),
            ("backup-keys", _) => BACKUP_KEYS.map(str::to_owned),
            ("on-status", _) => ON_STATUS.map(str::to_owned),
            ("backup-expire", _) => BACKUP_EXPIRE.map(str::to_owned),
            (_, Some(option)) => row(option),
            (_, None) => panic!("the default `{name}` is no option of `serve`: describe it here"),
        });
    }
    page.table(HEADER, &rows);
}

fn row(argument: &Arg) -> [String; 2] {
    let name = argument.get_long().unwrap_or(argument.get_id().as_str());
    let value = arguments::value_name(argument).unwrap_or_else(|| "true".to_owned());
    [format!("`{name}: {value}`"), arguments::meaning(argument)]
}

fn is_config(argument: &Arg) -> bool {
    argument.get_long() == Some("config")
}

const HEADER: [&str; 2] = ["setting", "meaning"];

/// Unlike the option `--view`, the default cannot name the object of a single volume in Kubernetes.
const VIEW: [&str; 2] = ["`view: PLACE`", "Where the lists of copies are kept: file:DIR or etcd:URL,..."];

const WRAPPING_KEY: [&str; 2] = [
    "`wrapping-key: FILE`",
    "Key that encrypts the keys of disks, so that they can be stored with the disks and their backups.",
];

const BACKUP_KEYS: [&str; 2] = [
    "`backup-keys: off`",
    "Keeps the wrapped keys of disks out of backup targets. A restore then needs the disk's own key.",
];

const BACKUP_EXPIRE: [&str; 2] = [
    "`backup-expire: DAYS`",
    "How long the nightly backups of a disk stay after the disk was deleted, such as 90d. Default: off, so they stay.",
];

const ON_STATUS: [&str; 2] = [
    "`on-status: COMMAND`",
    "Shell command that runs as root when `sealblk status` turns bad or well. It gets the status as its input.",
];

const INTRODUCTION: &str = "\
The services of a host read their settings from YAML files. Each line `name: value` stands for the option `--name value` of
the service's [command](commands.md). For example:";

const EXAMPLE: &str = "\
dir: /var/lib/sealblk/vm-1
socket: /run/sealblk/vm-1
key: file:/etc/sealblk/keys/vm-1.yaml
iops: 5000";

const RULES: &str = "\
Each name may occur once, and a value cannot be a list. A switch takes `true` or `false`. After you edit a file, run
`sealblk check-config`, which reports the file and line of a mistake.";
