//! The diagram of the routes between the nodes' servers.
//!
//! The nodes lie on a parabola that opens to the left, one in each row, and each name is to the right of its node. Every
//! route is a chord of that parabola, so no route crosses a name, whatever the number of nodes.

use std::collections::BTreeMap;

use maud::{Markup, html};

use super::nodes::NodeRow;
use super::widgets::{format_round_trip, render_panel};

/// Horizontal distance from the first node to the vertex of the parabola. All lengths are in SVG user units.
const CURVE_DEPTH: usize = 112;
/// Vertical distance from the first node to the last, unless the rows need more.
const MIN_CURVE_HEIGHT: usize = 132;
const MIN_ROW_HEIGHT: usize = 30;
/// Distance from the edge of the diagram to the centre of a node, and from there to the node's name.
const NODE_MARGIN: usize = 24;
const ICON_SIZE: usize = 24;
/// Radius of the disc that hides the ends of the routes. The meta leader's has an outline.
const DISC_RADIUS: usize = 15;
/// Upper bound for the width of a character in the names' monospace font.
const CHARACTER_WIDTH: usize = 8;

/// Renders the diagram. A forest with one node has none.
pub(super) fn render_section(rows: &[NodeRow<'_>]) -> Markup {
    if rows.len() < 2 {
        return html! {};
    }

    let centres = node_centres(rows.len());
    let label_ends =
        rows.iter().zip(&centres).map(|(row, (x, _))| x + NODE_MARGIN + row.name.len() * CHARACTER_WIDTH);
    let width = label_ends.max().unwrap_or_default();
    let height = centres[rows.len() - 1].1 + NODE_MARGIN;

    let routes = reported_routes(rows);
    let mut up_lines = Vec::new();
    let mut down_lines = Vec::new();
    for ((first, second), is_up) in routes {
        let (from_x, from_y) = centres[first];
        let (to_x, to_y) = centres[second];
        let lines = if is_up { &mut up_lines } else { &mut down_lines };
        lines.push(format!("M{from_x} {from_y}L{to_x} {to_y}"));
    }

    let summary = format!("{} of {} up", up_lines.len(), rows.len() * (rows.len() - 1) / 2);
    let slowest = rows.iter().flat_map(NodeRow::peers).filter_map(|peer| peer.rtt_ms).reduce(f64::max);
    let body = html! {
        svg .mesh width=(width) viewBox={ "0 0 " (width) " " (height) }
            role="img" aria-label={ "Routes between the nodes: " (summary) } {
            path .route-up d=(up_lines.concat()) {}
            path .route-down d=(down_lines.concat()) {}
            @for (row, (x, y)) in rows.iter().zip(&centres) {
                g .(row.tone.class()) {
                    circle .leader[row.is_leader] cx=(x) cy=(y) r=(DISC_RADIUS) {}
                    use href={ "#icon-" (row.tone.class()) } x=(x - ICON_SIZE / 2) y=(y - ICON_SIZE / 2)
                        width=(ICON_SIZE) height=(ICON_SIZE) {}
                    text x=(x + NODE_MARGIN) y=(y) { (row.name) }
                }
            }
        }
        p .legend {
            @if rows.iter().any(|row| row.is_leader) { span .key-leader { "meta leader" } }
            @if !down_lines.is_empty() { span .key-down { "down" } }
            @if let Some(slowest) = slowest { span { "slowest " (format_round_trip(slowest)) } }
        }
    };
    render_panel("routes", "Routes", &summary, &body)
}

/// Returns the `(x, y)` centres of `count` nodes, from top to bottom. `count` must be at least 2.
fn node_centres(count: usize) -> Vec<(usize, usize)> {
    let last = count - 1;
    let row_height = MIN_ROW_HEIGHT.max(MIN_CURVE_HEIGHT / last);
    let centre = |row: usize| {
        let depth = 4 * CURVE_DEPTH * row * (last - row) / (last * last);
        (NODE_MARGIN + depth, NODE_MARGIN + row * row_height)
    };
    (0..count).map(centre).collect()
}

/// Returns whether each route is up, by the indices of its two rows. A route is down if either end reports that, and it
/// is missing if neither end has reported.
fn reported_routes(rows: &[NodeRow<'_>]) -> BTreeMap<(usize, usize), bool> {
    let indices: BTreeMap<&str, usize> = rows.iter().map(|row| row.name).zip(0..).collect();
    let mut routes = BTreeMap::new();
    for (own, row) in rows.iter().enumerate() {
        for peer in row.peers() {
            if let Some(&other) = indices.get(peer.node_id.as_str()).filter(|other| **other != own) {
                *routes.entry((own.min(other), own.max(other))).or_insert(true) &= peer.route;
            }
        }
    }
    routes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_route_in_the_diagram_crosses_a_node_name() {
        const HALF_LINE_HEIGHT: usize = 8;
        for count in 2..=50 {
            let centres = node_centres(count);
            let pairs = (0..count).flat_map(|second| (0..second).map(move |first| (first, second)));
            for (first, second) in pairs {
                let (from_x, from_y) = centres[first];
                let (to_x, to_y) = centres[second];
                for (node_x, node_y) in &centres[first..=second] {
                    for edge in [node_y - HALF_LINE_HEIGHT, node_y + HALF_LINE_HEIGHT] {
                        let y = edge.clamp(from_y, to_y);
                        let route_x = (from_x * (to_y - y) + to_x * (y - from_y)) / (to_y - from_y);
                        assert!(route_x < node_x + NODE_MARGIN, "route {first}-{second} of {count} nodes");
                    }
                }
            }
        }
    }
}
