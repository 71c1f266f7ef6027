//! The files of the dashboard's web page, which are compiled into meshctl.

macro_rules! files {
    ($($name:literal),* $(,)?) => {
        &[$(($name, include_str!(concat!("page/", $name)))),*]
    };
}

const FILES: &[(&str, &str)] = files![
    "index.html",
    "icon.svg",
    "base.css",
    "map.css",
    "pages.css",
    "camera.js",
    "connections.js",
    "counters.js",
    "dom.js",
    "feed.js",
    "format.js",
    "graph.js",
    "labels.js",
    "layout.js",
    "main.js",
    "map.js",
    "nodes.js",
    "outcomes.js",
    "panel.js",
    "policy.js",
    "release.js",
    "routes.js",
    "scope.js",
    "services.js",
    "widgets.js",
    "vendor/dagre.js",
];

pub(super) struct Asset {
    pub(super) content_type: &'static str,
    pub(super) text: &'static str,
}

impl Asset {
    pub(super) fn for_path(path: &str) -> Option<Self> {
        let name = if path == "/" { "index.html" } else { path.strip_prefix('/')? };
        let (_, text) = FILES.iter().find(|(known, _)| *known == name)?;
        let content_type = match name.rsplit_once('.')?.1 {
            "html" => "text/html; charset=utf-8",
            "css" => "text/css; charset=utf-8",
            "svg" => "image/svg+xml",
            _ => "text/javascript; charset=utf-8",
        };
        Some(Self { content_type, text })
    }
}
