//! The embedded styles, scripts and images.

use axum::extract::Path;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};

const CSS: &str = "text/css; charset=utf-8";
const JAVASCRIPT: &str = "text/javascript; charset=utf-8";

/// Browsers revalidate an asset on each use, so an upgrade takes effect at once.
pub(super) async fn serve(Path(name): Path<String>, headers: HeaderMap) -> Response {
    let (content_type, content) = match name.as_str() {
        "console.css" => (CSS, include_str!("assets/console.css")),
        "console.js" => (JAVASCRIPT, include_str!("assets/console.js")),
        "chart.js" => (JAVASCRIPT, include_str!("assets/chart.js")),
        "consumers.js" => (JAVASCRIPT, include_str!("assets/consumers.js")),
        "cluster.js" => (JAVASCRIPT, include_str!("assets/cluster.js")),
        "tail.js" => (JAVASCRIPT, include_str!("assets/tail.js")),
        "logo.svg" => ("image/svg+xml", include_str!("assets/logo.svg")),
        "uplot.css" => (CSS, include_str!("assets/uplot/uPlot.min.css")),
        "uplot.js" => (JAVASCRIPT, include_str!("assets/uplot/uPlot.iife.min.js")),
        "uplot-license.txt" => ("text/plain; charset=utf-8", include_str!("assets/uplot/LICENSE")),
        _ => return StatusCode::NOT_FOUND.into_response(),
    };
    let tag = format!("\"{:08x}\"", crc32fast::hash(content.as_bytes()));
    let is_current = headers.get(header::IF_NONE_MATCH).is_some_and(|known| *known == tag);
    let caching = [(header::ETAG, tag.as_str()), (header::CACHE_CONTROL, "no-cache")];
    match is_current {
        true => (StatusCode::NOT_MODIFIED, caching).into_response(),
        false => (caching, [(header::CONTENT_TYPE, content_type)], content).into_response(),
    }
}
