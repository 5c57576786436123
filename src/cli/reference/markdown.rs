//! Writes Markdown: headings, paragraphs, blocks of code and tables.

/// A page that is being written, as a list of blocks with empty lines between them.
pub struct Page {
    blocks: Vec<String>,
}

impl Page {
    /// Begins a page with its title, and with a note for those who would edit the file.
    pub fn new(title: &str) -> Page {
        let note = "<!-- Generated from the program by `make reference`. Do not edit. -->";
        Page { blocks: vec![format!("# {title}"), note.to_owned()] }
    }

    /// Adds a heading. Level 1 is that of the title.
    pub fn heading(&mut self, level: usize, text: &str) {
        self.blocks.push(format!("{} {text}", "#".repeat(level)));
    }

    /// Adds a paragraph that is Markdown already.
    pub fn paragraph(&mut self, text: &str) {
        self.blocks.push(text.to_owned());
    }

    /// Adds a block of code.
    pub fn code(&mut self, language: &str, text: &str) {
        self.blocks.push(format!("```{language}\n{text}\n```"));
    }

    /// Adds a table, unless there are no rows.
    pub fn table<const COLUMNS: usize>(&mut self, header: [&str; COLUMNS], rows: &[[String; COLUMNS]]) {
        if rows.is_empty() {
            return;
        }
        let mut lines = vec![table_line(header), table_line(["---"; COLUMNS])];
        for row in rows {
            lines.push(table_line(row.each_ref().map(String::as_str)));
        }
        self.blocks.push(lines.join("\n"));
    }

    /// The text of the finished page.
    pub fn into_text(self) -> String {
        self.blocks.join("\n\n") + "\n"
    }
}

/// A link to a heading of the same page.
pub fn link(text: &str, heading: &str) -> String {
    let anchor = heading.to_lowercase().replace(' ', "-");
    format!("[{text}](#{anchor})")
}

/// Formats words as code, with commas between them.
pub fn code_list(words: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    let words: Vec<String> = words.into_iter().map(|word| format!("`{}`", word.as_ref())).collect();
    words.join(", ")
}

fn table_line<const COLUMNS: usize>(cells: [&str; COLUMNS]) -> String {
    let cells = cells.map(|cell| cell.replace('|', "\\|"));
    format!("| {} |", cells.join(" | "))
}
