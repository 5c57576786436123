//! The syntax of `backup.env`.
//!
//! A line `NAME=VALUE` means what it means in an `EnvironmentFile` of systemd.exec(5): the value goes to the end of the
//! line, and `#` and `$` in it are plain characters. A line that begins with `export` means what it means to a shell: a
//! space ends the value, and further assignments or a comment may follow.

/// What a file contains.
#[derive(Default)]
pub struct Parsed {
    pub assignments: Vec<Assignment>,
    /// Each mistake with the number of its line.
    pub mistakes: Vec<(u64, Mistake)>,
}

/// A variable that can be put into an environment.
pub struct Assignment {
    pub name: String,
    pub value: String,
    /// The line on which the assignment begins, from 1.
    pub line: u64,
}

/// Why a line cannot be read.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Mistake {
    #[error("write NAME=VALUE, with only letters, digits and _ in the name")]
    NoAssignment,
    #[error("a quote is not closed")]
    OpenQuote,
    #[error("a shell would expand or run a part of this value, and sealblk does not: put the value into single quotes")]
    ForShell,
    #[error("this is not text in UTF-8: save the file in that encoding")]
    Encoding,
}

/// Reads all lines. A line with a mistake does not hide the later lines, unless it leaves a quote open.
pub fn parse(bytes: &[u8]) -> Parsed {
    let mut parsed = Parsed::default();
    if bytes.contains(&0) {
        parsed.mistakes.push((1, Mistake::Encoding));
        return parsed;
    }
    let text = String::from_utf8_lossy(bytes).replace("\r\n", "\n").replace('\r', "\n");
    let mut reader = Reader { rest: &text, line: 1 };
    loop {
        // Files that were joined have a byte order mark in the middle.
        reader.take_while(|c| is_blank(c) || c == '\n' || c == BYTE_ORDER_MARK);
        if reader.rest.is_empty() {
            return parsed;
        }
        let line = reader.line;
        match reader.statement() {
            Ok(assignments) => parsed.assignments.extend(assignments),
            Err(mistake) => {
                parsed.mistakes.push((line, mistake));
                reader.rest_of_line();
            }
        }
    }
}

/// A position in the text.
struct Reader<'a> {
    rest: &'a str,
    line: u64,
}

impl<'a> Reader<'a> {
    fn statement(&mut self) -> Result<Vec<Assignment>, Mistake> {
        if self.rest.starts_with(['#', ';']) {
            self.comment();
            return Ok(Vec::new());
        }
        if let Some(rest) = self.rest.strip_prefix("export")
            && rest.starts_with(is_blank)
        {
            self.rest = rest;
            return self.exports();
        }
        let line = self.line;
        let name = self.take_while(|c| c != '=' && c != '\n').trim_end_matches(is_blank);
        if !self.skip('=') {
            return Err(Mistake::NoAssignment);
        }
        let value = self.value_for_systemd()?;
        Ok(vec![assignment(name, value, line)?])
    }

    /// Skips a comment. Before version 254, systemd continued a comment after a backslash. The next line is skipped
    /// then, unless it is an assignment.
    fn comment(&mut self) {
        while self.rest_of_line().ends_with('\\') {
            self.next();
            let next_line = self.rest.lines().next().unwrap_or_default();
            if next_line.contains('=') {
                return;
            }
        }
    }

    /// Reads the assignments after `export`. A name without a value changes nothing.
    fn exports(&mut self) -> Result<Vec<Assignment>, Mistake> {
        let mut assignments = Vec::new();
        loop {
            self.take_while(is_blank);
            if self.rest.starts_with("\\\n") {
                self.next();
                self.next();
                continue;
            }
            if matches!(self.peek(), None | Some('\n' | '#' | ';')) {
                return self.end_of_exports().map(|()| assignments);
            }
            let line = self.line;
            let name = self.take_while(|c| !is_blank(c) && !"=\n;".contains(c));
            if self.skip('=') {
                let value = self.value_for_shell()?;
                assignments.push(assignment(name, value, line)?);
            } else if !is_name(name) || !assignments.is_empty() {
                // The word is probably the rest of a value with a space.
                return Err(Mistake::NoAssignment);
            }
        }
    }

    fn end_of_exports(&mut self) -> Result<(), Mistake> {
        self.skip(';');
        self.take_while(is_blank);
        if !matches!(self.peek(), None | Some('\n' | '#')) {
            return Err(Mistake::ForShell);
        }
        self.rest_of_line();
        Ok(())
    }

    /// Reads a value up to the end of its line. Quotes count only before the first character without quotes.
    fn value_for_systemd(&mut self) -> Result<String, Mistake> {
        let mut value = String::new();
        loop {
            self.take_while(is_blank);
            if self.skip('\'') {
                value += self.single_quoted()?;
            } else if self.skip('"') {
                value += &self.double_quoted(&[])?;
            } else {
                break;
            }
        }
        loop {
            let plain = self.take_while(|c| c != '\\' && c != '\n');
            if !self.skip('\\') {
                return Ok(value + plain.trim_end_matches(is_blank));
            }
            value += plain;
            value.extend(self.escaped());
        }
    }

    /// Reads a value up to the end of its word.
    fn value_for_shell(&mut self) -> Result<String, Mistake> {
        let mut value = String::new();
        while let Some(c) = self.peek()
            && !is_blank(c)
            && !"\n;".contains(c)
        {
            self.next();
            match c {
                '\'' => value += self.single_quoted()?,
                '"' => value += &self.double_quoted(&['$', '`'])?,
                '\\' => value.extend(self.escaped()),
                '$' | '`' => return Err(Mistake::ForShell),
                _ => value.push(c),
            }
        }
        Ok(value)
    }

    /// Reads up to and including the closing quote.
    fn single_quoted(&mut self) -> Result<&'a str, Mistake> {
        let text = self.take_while(|c| c != '\'');
        self.next().ok_or(Mistake::OpenQuote)?;
        Ok(text)
    }

    /// Reads up to and including the closing quote. The characters `expanding` need a backslash.
    fn double_quoted(&mut self, expanding: &[char]) -> Result<String, Mistake> {
        let mut text = String::new();
        loop {
            match self.next().ok_or(Mistake::OpenQuote)? {
                '"' => return Ok(text),
                '\\' if self.rest.starts_with(['"', '\\', '`', '$', '\n']) => text.extend(self.escaped()),
                c if expanding.contains(&c) => return Err(Mistake::ForShell),
                c => text.push(c),
            }
        }
    }

    /// The character after a backslash. A line end there continues the line, and is dropped.
    fn escaped(&mut self) -> Option<char> {
        self.next().filter(|&c| c != '\n')
    }

    fn rest_of_line(&mut self) -> &'a str {
        self.take_while(|c| c != '\n')
    }

    fn take_while(&mut self, is_taken: impl Fn(char) -> bool) -> &'a str {
        let start = self.rest;
        while self.peek().is_some_and(&is_taken) {
            self.next();
        }
        &start[..start.len() - self.rest.len()]
    }

    /// Skips a character if it comes next, and tells whether it did.
    fn skip(&mut self, expected: char) -> bool {
        let is_next = self.peek() == Some(expected);
        if is_next {
            self.next();
        }
        is_next
    }

    fn next(&mut self) -> Option<char> {
        let c = self.peek()?;
        self.rest = &self.rest[c.len_utf8()..];
        if c == '\n' {
            self.line += 1;
        }
        Some(c)
    }

    fn peek(&self) -> Option<char> {
        self.rest.chars().next()
    }
}

fn assignment(name: &str, value: String, line: u64) -> Result<Assignment, Mistake> {
    if !is_name(name) {
        return Err(Mistake::NoAssignment);
    }
    if value.contains(char::REPLACEMENT_CHARACTER) {
        return Err(Mistake::Encoding);
    }
    Ok(Assignment { name: name.to_owned(), value, line })
}

fn is_name(text: &str) -> bool {
    let begins_well = text.starts_with(|c: char| !c.is_ascii_digit());
    begins_well && text.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
}

fn is_blank(c: char) -> bool {
    c == ' ' || c == '\t'
}

const BYTE_ORDER_MARK: char = '\u{feff}';

#[cfg(test)]
mod tests {
    use super::*;

    fn assert_reads(text: &str, expected: &[&str]) {
        let parsed = parse(text.as_bytes());
        assert_eq!(parsed.mistakes, [], "{text:?}");
        let read: Vec<String> = parsed.assignments.iter().map(|read| format!("{}={}", read.name, read.value)).collect();
        assert_eq!(read, expected, "{text:?}");
    }

    #[test]
    fn plain_lines_mean_what_they_mean_to_systemd() {
        assert_reads("# one\n ; two\n\n  A = x y \t\nB=\nC=a=b", &["A=x y", "B=", "C=a=b"]);
        assert_reads("A=x\r\nB=\"y\"\r\nC=z\rD=1\r", &["A=x", "B=y", "C=z", "D=1"]);
        assert_reads("A=x # y\nB=$HOME\nC=it's \"so\"", &["A=x # y", "B=$HOME", "C=it's \"so\""]);
        assert_reads("A=x\\\n  y\nB=\\\\\\n\\ \nC=x\\", &["A=x  y", "B=\\n ", "C=x"]);
        assert_reads("A=' x\\\n\"' \nB=\"x\" 'y' z'", &["A= x\\\n\"", "B=xyz'"]);
        assert_reads("A=\"\\\"\\$\\n$\\\nx\ny\"", &["A=\"$\\n$x\ny"]);
        assert_reads("#A=x\\\ny\n# \\\nB=z\nexported=1", &["B=z", "exported=1"]);
    }

    #[test]
    fn export_lines_mean_what_they_mean_to_a_shell() {
        assert_reads("\u{feff}export A=x B='y $z'\tC=\"\\$\"z # D=1\n", &["A=x", "B=y $z", "C=$z"]);
        assert_reads("A=x\nexport A\nexport B=y#z \\\r\n  C=;\n", &["A=x", "B=y#z", "C="]);
    }

    #[test]
    fn mistake_has_its_line_and_hides_no_other_line() {
        for (wrong, mistake) in [
            (&b"A: x"[..], Mistake::NoAssignment),
            (b"[default]", Mistake::NoAssignment),
            (b"set A=x", Mistake::NoAssignment),
            (b"=x", Mistake::NoAssignment),
            (b"1A=x", Mistake::NoAssignment),
            (b"export A = x", Mistake::NoAssignment),
            (b"export A=x y", Mistake::NoAssignment),
            (b"export A=$(cat x)", Mistake::ForShell),
            (b"export A=\"$B\"", Mistake::ForShell),
            (b"export A=x;y", Mistake::ForShell),
            (b"A=\xe4", Mistake::Encoding),
        ] {
            let parsed = parse(&[b"# \xe4\nB='\n'\n", wrong, b"\nC=z\n"].concat());
            assert_eq!(parsed.mistakes, [(4, mistake)], "{}", wrong.escape_ascii());
            assert_eq!(parsed.assignments.iter().map(|read| read.line).collect::<Vec<_>>(), [2, 5]);
        }
        assert_eq!(parse(b"\nA=\"x\nB=y\n").mistakes, [(2, Mistake::OpenQuote)]);
        assert_eq!(parse(b"\xff\xfeA\0=\0").mistakes, [(1, Mistake::Encoding)]);
    }
}
