//! Tables with aligned columns and colors.

use anstyle::{AnsiColor, Style};

/// A cell: its text, style and alignment.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Cell {
    pub text: String,
    pub style: Style,
    pub to_the_right: bool,
}

impl Cell {
    pub fn left(text: impl Into<String>) -> Cell {
        Cell { text: text.into(), ..Cell::default() }
    }

    pub fn right(text: impl Into<String>) -> Cell {
        Cell { text: text.into(), to_the_right: true, ..Cell::default() }
    }

    pub fn styled(self, style: Style) -> Cell {
        Cell { style, ..self }
    }

    /// The text, padded to this width.
    fn filled(&self, width: usize) -> String {
        let text = &self.text;
        if self.to_the_right { format!("{text:>width$}") } else { format!("{text:<width$}") }
    }
}

/// The style of the state of a member, or of the path to it.
pub fn state_style(state: &str) -> Style {
    match state {
        "alive" => AnsiColor::Green.on_default(),
        "joining" | "suspected" | "duplicate" | "congested" => AnsiColor::Yellow.on_default(),
        "failed" | "indirect" => AnsiColor::Red.on_default().bold(),
        _ => Style::new().dimmed(),
    }
}

/// The style of headings.
pub const HEADING: Style = Style::new().bold();

/// The space between two columns.
const GAP: usize = 2;
/// A wider cell sticks out of its column, so that one large value doesn't pad every other row.
const MAX_WIDTH: usize = 80;

/// Formats rows as aligned lines, with escapes for their styles.
pub fn lines(rows: &[Vec<Cell>]) -> Vec<String> {
    let columns = rows.iter().map(Vec::len).max().unwrap_or(0);
    let width = |column: usize| {
        rows.iter()
            .filter_map(|row| row.get(column))
            .map(|cell| cell.text.chars().count())
            .filter(|width| *width <= MAX_WIDTH)
            .max()
            .unwrap_or(0)
    };
    let widths: Vec<usize> = (0..columns).map(width).collect();
    rows.iter().map(|row| line(row, &widths)).collect()
}

fn line(row: &[Cell], widths: &[usize]) -> String {
    let mut line = String::new();
    for (n, (cell, width)) in row.iter().zip(widths).enumerate() {
        let gap = if n == 0 { 0 } else { GAP };
        line.push_str(&" ".repeat(gap));
        let mut text = cell.filled(*width);
        if n + 1 == row.len() {
            text.truncate(text.trim_end().len());
        }
        if cell.style.is_plain() || text.trim().is_empty() {
            line.push_str(&text);
        } else {
            line.push_str(&format!("{}{text}{}", cell.style.render(), cell.style.render_reset()));
        }
    }
    line.truncate(line.trim_end().len());
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn huge_cell_does_not_widen_its_column() {
        let row = |text: &str| vec![Cell::left(text), Cell::left("end")];
        assert_eq!(lines(&[row("a"), row(&"x".repeat(70_000))])[0], "a  end");
    }

    #[test]
    fn columns_are_aligned() {
        let rows = [
            vec![Cell::left("PEER"), Cell::right("KEYS"), Cell::left("STATE")],
            vec![
                Cell::left("127.0.0.1:9000"),
                Cell::right("7"),
                Cell::left("alive").styled(state_style("alive")),
            ],
        ];
        let wide = lines(&rows);
        assert_eq!(wide[0], "PEER            KEYS  STATE");
        assert_eq!(wide[1], "127.0.0.1:9000     7  \u{1b}[32malive\u{1b}[0m");
        assert_eq!(lines(&[]), [""; 0]);
        let rows = [vec![Cell::left("A").styled(HEADING)], vec![Cell::left("longer")]];
        assert_eq!(lines(&rows), ["\u{1b}[1mA\u{1b}[0m", "longer"]);
    }
}
