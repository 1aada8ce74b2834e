//! Plain tables for terminals.

use tenfour_access::directory::escape_unprintable;

/// Prints a table to standard output.
pub fn print(column_titles: &[&str], rows: &[Vec<String>]) {
    println!("{}", render(column_titles, rows));
}

/// Formats an aligned table. Numeric columns are right-aligned, but the first column is always
/// left-aligned. Control characters are escaped.
pub fn render(column_titles: &[&str], rows: &[Vec<String>]) -> String {
    let escape_row = |row: &Vec<String>| {
        row.iter()
            .map(|cell| escape_unprintable(cell).into_owned())
            .collect()
    };
    let rows: Vec<Vec<String>> = rows.iter().map(escape_row).collect();
    let column_width = |column_index: usize| {
        let cell_widths = rows
            .iter()
            .filter_map(|row| row.get(column_index))
            .map(|cell| cell.chars().count());
        cell_widths
            .chain(
                column_titles
                    .get(column_index)
                    .map(|title| title.chars().count()),
            )
            .max()
            .unwrap_or(0)
    };
    let widths: Vec<usize> = (0..column_titles.len()).map(column_width).collect();
    let is_numeric_column = |column_index: usize| {
        column_index > 0
            && rows
                .iter()
                .filter_map(|row| row.get(column_index))
                .all(|cell| cell.starts_with(|c: char| c.is_ascii_digit() || c == '-'))
    };
    let right_align_flags: Vec<bool> = (0..column_titles.len()).map(is_numeric_column).collect();
    let format_row = |cells: &[String]| {
        let padded_cells = cells.iter().zip(&widths).zip(&right_align_flags).map(
            |((cell, width), align_right)| {
                let padding = " ".repeat(width.saturating_sub(cell.chars().count()));
                if *align_right {
                    format!("{padding}{cell}")
                } else {
                    format!("{cell}{padding}")
                }
            },
        );
        format!(
            "  {}",
            padded_cells.collect::<Vec<_>>().join("   ").trim_end()
        )
    };
    let titles: Vec<String> = column_titles
        .iter()
        .map(|title| (*title).to_owned())
        .collect();
    let lines = [&titles]
        .into_iter()
        .chain(&rows)
        .map(|row| format_row(row));
    lines.collect::<Vec<_>>().join("\n")
}
