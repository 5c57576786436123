//! Reads the table of what should be mounted: see fstab(5).

use std::path::PathBuf;

use crate::mounts::unescape;

/// A line of the table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The device, or words such as `LABEL=data`.
    pub source: PathBuf,
    pub dir: PathBuf,
    pub options: Vec<String>,
}

impl Entry {
    pub fn has_option(&self, name: &str) -> bool {
        self.options.iter().any(|option| option == name)
    }
}

/// The entries that have a mount point, which swap space has not.
pub fn parse(table: &[u8]) -> Vec<Entry> {
    table.split(|&byte| byte == b'\n').filter_map(parse_line).collect()
}

fn parse_line(line: &[u8]) -> Option<Entry> {
    let mut fields = line.split(u8::is_ascii_whitespace).filter(|field| !field.is_empty());
    let source = fields.next().filter(|source| !source.starts_with(b"#"))?;
    let dir = fields.next().filter(|dir| dir.starts_with(b"/"))?;
    let options = String::from_utf8_lossy(fields.nth(1).unwrap_or_default());
    Some(Entry {
        source: unescape(source),
        dir: unescape(dir),
        options: options.split(',').map(str::to_owned).collect(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_as_people_save_it_is_read() {
        let table = b"  # /dev/a /old ext4\r\n\r\n/dev/b none swap sw\n\t/dev/c\t/my\\040files  ext4 _netdev,nofail\r\n/dev/d /x";
        let entries = parse(table);
        let dirs: Vec<_> = entries.iter().map(|entry| entry.dir.to_str().unwrap()).collect();
        assert_eq!(dirs, ["/my files", "/x"]);
        assert!(entries[0].has_option("nofail") && !entries[1].has_option("nofail"));
    }
}
