//! `sealblk generate-docs`: manual pages and shell completions, for packages.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use clap::builder::{Resettable, StyledStr};
use clap::{Args, Command};
use clap_mangen::Man;
use clap_mangen::roff::{Roff, roman};

use super::completion::Script;
use super::{Cli, CliError, usage};

/// Where to write them.
#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct GenerateDocsArgs {
    /// Directory with the layout of /usr/share
    dir: PathBuf,
}

const EXAMPLES: &str = "  \
  sealblk generate-docs target/share
  sealblk generate-docs /usr/local/share";

pub fn run(args: &GenerateDocsArgs) -> Result<(), CliError> {
    let mut root = Cli::for_people().disable_help_subcommand(true);
    root.build();
    let write = |place: &str, text: &[u8]| {
        let path = args.dir.join(place);
        let written = fs::create_dir_all(path.parent().unwrap_or(Path::new("."))).and_then(|()| fs::write(&path, text));
        written.map_err(|source| CliError::Open { path, source })
    };
    for script in Script::ALL {
        let text = script.text().map_err(CliError::Output)?;
        write(script.place, &text)?;
    }
    let mut commands = vec![root];
    while let Some(command) = commands.pop() {
        let (name, text) = page(&command).map_err(CliError::Output)?;
        write(&format!("man/man1/{name}"), &text)?;
        commands.extend(command.get_subcommands().filter(|command| !command.is_hide_set()).cloned());
    }
    Ok(())
}

/// The name and text of a command's page.
fn page(command: &Command) -> io::Result<(String, Vec<u8>)> {
    // `Man` would fill the examples like a paragraph. So they get a section of their own, below.
    let man = Man::new(command.clone().before_help(Resettable::Reset).after_help(Resettable::Reset));
    let man = man.source(concat!("sealblk ", env!("CARGO_PKG_VERSION"))).manual("sealblk");
    let mut text = Vec::new();
    man.render(&mut text)?;
    let examples = command.get_after_help().map(StyledStr::to_string).unwrap_or_default();
    let mut roff = Roff::new();
    roff.control("SH", ["EXAMPLES"]).control("nf", []);
    for line in examples.lines().skip(1) {
        roff.text([roman(line.strip_prefix("  ").unwrap_or(line))]);
    }
    roff.control("fi", []);
    roff.to_writer(&mut text)?;
    text.flush()?;
    Ok((man.get_filename(), text))
}
