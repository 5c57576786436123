//! The settings that are shell commands. In those, a `#` begins a comment only where it does so for the shell.
//!
//! YAML ends `mail -s "host #1"` at the `#`. No shell runs what is left, so reading on changes no command that works.

use serde_saphyr::Spanned;

use crate::settings::Settings;

/// Gives each command back what YAML has taken for a comment. `text` is the file of the settings.
pub(crate) fn complete_all(settings: &mut Settings, text: &str) {
    for name in NAMES {
        if let Some(setting) = settings.get_mut(*name)
            && let Some(rest) = comment_after(setting, text)
        {
            setting.value = completed(&setting.value, &rest);
        }
    }
}

/// Whether `part` is what releases up to 0.9.0 have read of the setting `whole`.
pub(crate) fn is_cut(name: &str, part: &str, whole: &str) -> bool {
    NAMES.contains(&name) && is_open(part) && whole.strip_prefix(part).is_some_and(is_comment)
}

/// The rest of a value's last line, if that is a comment to YAML, and the value is not in quotes of YAML.
fn comment_after(setting: &Spanned<String>, text: &str) -> Option<String> {
    let span = setting.defined.span();
    let mut characters = text.chars().skip(span.offset() as usize);
    let written: String = characters.by_ref().take(span.len() as usize).collect();
    let rest: String = characters.take_while(|c| !matches!(c, '\r' | '\n')).collect();
    let is_plain =
        !written.ends_with(char::is_whitespace) && written.split_whitespace().eq(setting.value.split_whitespace());
    (is_plain && is_comment(&rest)).then_some(rest)
}

fn is_comment(text: &str) -> bool {
    text.starts_with(BLANKS) && text.trim_start().starts_with('#')
}

/// A command with the rest of its line, up to the shell's comment.
fn completed(beginning: &str, rest: &str) -> String {
    let mut command = beginning.to_owned();
    for (position, character) in rest.trim_end().char_indices() {
        if is_comment(&rest[position..]) && !is_open(&command) {
            break;
        }
        command.push(character);
    }
    command
}

/// Whether a command ends within quotes or a substitution, or with a backslash.
fn is_open(command: &str) -> bool {
    let mut closers = Vec::new();
    let mut characters = command.chars().peekable();
    while let Some(character) = characters.next() {
        let awaited = closers.last().copied();
        match character {
            _ if awaited == Some(character) => _ = closers.pop(),
            _ if awaited == Some('\'') => {}
            '\\' if characters.peek().is_none() => return true,
            '\\' => _ = characters.next(),
            '$' if characters.next_if_eq(&'(').is_some() => closers.push(')'),
            '$' if characters.next_if_eq(&'{').is_some() => closers.push('}'),
            '(' if awaited == Some(')') => closers.push(')'),
            '\'' if awaited == Some('"') => {}
            '\'' | '"' | '`' => closers.push(character),
            _ => {}
        }
    }
    !closers.is_empty()
}

const NAMES: &[&str] = &["on-status", "backup-freeze", "backup-thaw"];
const BLANKS: [char; 2] = [' ', '\t'];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings;

    fn read(name: &str, text: &str) -> String {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), text).unwrap();
        settings::read(file.path()).unwrap()[name].value.clone()
    }

    #[test]
    fn command_is_read_as_typed_and_without_its_comment() {
        let commands = [
            r#"mail -s "host #1" root"#,
            r#"mail -s 'Büro  #1: "a" #2'"#,
            r#"echo "it's \" #1" "$(echo "a #2")" ${A:-b #3}"#,
            r"echo a\ #1",
            r#"echo "it's" a#b $# '\'"#,
        ];
        for name in NAMES {
            for command in commands {
                for end in ["", " \r\n", "  # it's a comment\nkey: k\n", "\t# \"a\" #b\n"] {
                    assert_eq!(read(name, &format!("\u{feff}# Müller\r\n{name}: {command}{end}")), command);
                }
                assert_eq!(read(name, &settings::line(name, command)), command);
            }
        }
        assert_eq!(read("on-status", "on-status: mail\n  -s 'a #1'\n"), "mail -s 'a #1'");
        assert_eq!(read("backup-thaw", "backup-freeze: &a b 'c #1'\nbackup-thaw: *a\n"), "b 'c #1'");
    }

    #[test]
    fn quoted_commands_and_other_settings_are_read_as_yaml() {
        assert_eq!(read("on-status", "on-status: \"a # it's\" # b'\n"), "a # it's");
        assert_eq!(read("on-status", "on-status: |-\n   a # it's\n # b'\n"), "a # it's");
        assert_eq!(read("dir", "dir: /bob's # Bob's\n"), "/bob's");
    }

    #[test]
    fn cut_command_is_told_from_an_edited_one() {
        assert!(is_cut("backup-thaw", "thaw 'vm", "thaw 'vm #1'"));
        assert!(!is_cut("backup-thaw", "thaw vm", "thaw vm #1"));
    }
}
