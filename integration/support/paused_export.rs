//! An export to a pipe, which stands still in its middle while the test does something else.

use std::io::Read;
use std::process::{Child, Command, Stdio};

/// Killed on drop.
pub struct PausedExport {
    child: Child,
    image: Vec<u8>,
}

impl PausedExport {
    /// Starts a command that exports to `-`, and takes its first sector. It then waits for the pipe with its first megabyte.
    pub fn begin(command: &mut Command) -> PausedExport {
        let child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("starting sealblk");
        let mut export = PausedExport { child, image: vec![0; 512] };
        if export.child.stdout.as_mut().expect("a pipe").read_exact(&mut export.image).is_err() {
            panic!("the export does not begin: {}", export.finish().log);
        }
        export
    }

    /// Lets it go on to its end.
    pub fn finish(mut self) -> Exported {
        let (mut image, mut log) = (std::mem::take(&mut self.image), String::new());
        self.child.stdout.take().expect("a pipe").read_to_end(&mut image).expect("its image");
        self.child.stderr.take().expect("a pipe").read_to_string(&mut log).expect("its log");
        Exported { is_success: self.child.wait().expect("its end").success(), image, log }
    }
}

impl Drop for PausedExport {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// What an export has written.
pub struct Exported {
    is_success: bool,
    image: Vec<u8>,
    pub log: String,
}

impl Exported {
    pub fn assert_is(&self, expected: &[u8]) {
        assert!(self.is_success && self.image == expected, "{}", self.log);
    }

    /// It has failed for this reason, and has written only a beginning of the right bytes.
    pub fn assert_cut_short(&self, expected: &[u8], reason: &str) {
        assert!(expected.starts_with(&self.image), "wrong data:\n{}", self.log);
        assert!(!self.is_success && self.image.len() < expected.len() && self.log.contains(reason), "{}", self.log);
    }
}
