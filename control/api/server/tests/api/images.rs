//! Images on a node without a registry: they are loaded from archives, and saved again.

use std::io::Write as _;

use mesh_image::Digest;
use serde_json::{Value, json};

use crate::{Server, http, message};

/// An archive in the old format of `docker save`, with one image of one empty layer.
pub(crate) fn archive(tags: &[&str]) -> Vec<u8> {
    let layer = vec![0; 1024];
    let config = json!({"architecture": "amd64", "os": "linux", "created": "2026-01-02T03:04:05Z",
        "config": {"Cmd": ["true"], "Labels": {"tier": "web"}},
        "history": [{"created": "2026-01-02T03:04:05Z", "created_by": "make"}],
        "rootfs": {"type": "layers", "diff_ids": [Digest::of(&layer)]}});
    let manifest = json!([{"Config": "c.json", "RepoTags": tags, "Layers": ["l/layer.tar"]}]);
    let mut tar = Vec::new();
    for (name, content) in [
        ("c.json", config.to_string().into_bytes()),
        ("l/layer.tar", layer),
        ("manifest.json", manifest.to_string().into_bytes()),
    ] {
        let mut header = [0; 512];
        header[..name.len()].copy_from_slice(name.as_bytes());
        write!(&mut header[100..], "0000644\0{:07o}\0{:07o}\0", 0, 0).unwrap();
        write!(&mut header[124..], "{:011o}\0{:011o}\0        0", content.len(), 0).unwrap();
        let sum: u32 = header.iter().map(|byte| u32::from(*byte)).sum();
        write!(&mut header[148..], "{sum:06o}\0 ").unwrap();
        tar.extend(header);
        tar.extend(&content);
        tar.resize(tar.len().next_multiple_of(512), 0);
    }
    tar.resize(tar.len() + 1024, 0);
    tar
}

pub(crate) async fn load(server: &Server, archive: Vec<u8>) -> String {
    let path = "/images/load?quiet=1";
    let answer = http::send(&server.dir, "POST", path, "application/x-tar", archive).await;
    assert_eq!(answer.status, 200, "{}", answer.text());
    answer.text()
}

#[tokio::test]
async fn images_are_loaded_shown_named_and_removed() {
    let server = Server::start("images");
    assert_eq!(server.get("/images/json").await, (200, json!([])));
    assert!(load(&server, archive(&["web:1"])).await.contains("Loaded image: web:1"));

    let (_, list) = server.get("/images/json").await;
    let id = list[0]["Id"].as_str().unwrap().to_owned();
    assert_eq!(list[0]["RepoTags"], json!(["web:1"]));
    assert_eq!(list[0]["RepoDigests"], json!([]));
    let (_, inspected) = server.get("/images/web:1/json").await;
    assert_eq!((&inspected["Id"], &inspected["Config"]["Cmd"]), (&json!(id), &json!(["true"])));
    assert_eq!(server.get("/images/web:1/json?manifests=1").await, (200, inspected));
    let (_, steps) = server.get("/images/web:1/history").await;
    assert_eq!((&steps[0]["Id"], &steps[0]["CreatedBy"]), (&json!(id), &json!("make")));
    for (filter, count) in [
        (json!({"reference": ["web"]}), 1),
        (json!({"reference": ["we"]}), 0),
        (json!({"dangling": ["true"]}), 0),
        (json!({"label": ["tier=web"], "until": ["1h"]}), 1),
        (json!({"since": ["web:1"]}), 0),
    ] {
        let (_, list) =
            server.get(&format!("/images/json?filters={filter}").replace('"', "%22")).await;
        assert_eq!(list.as_array().unwrap().len(), count, "{filter}");
    }

    let (status, _) = server.json("POST", "/images/web:1/tag?repo=a.test/b&tag=2", None).await;
    assert_eq!(status, 201);
    let (status, answer) = server.json("DELETE", &format!("/images/{id}"), None).await;
    assert_eq!(status, 409, "{answer}");
    assert!(message(&answer).contains("must be forced"), "{answer}");
    let (_, deleted) = server.json("DELETE", "/images/web:1", None).await;
    assert_eq!(deleted, json!([{"Untagged": "web:1"}]));
    let (_, pruned) = server.json("POST", "/images/prune", None).await;
    assert_eq!(pruned, json!({"ImagesDeleted": null, "SpaceReclaimed": 0}));
    let all = "/images/prune?filters={%22dangling%22:{%22false%22:true}}";
    let (_, pruned) = server.json("POST", all, None).await;
    assert_eq!(pruned["ImagesDeleted"][1], json!({"Deleted": id}), "{pruned}");
}

/// Returns the action and the image name of each past image event that matches `filters`.
async fn image_events(server: &Server, filters: &str) -> Vec<String> {
    let now = jiff::Timestamp::now().as_nanosecond();
    let until = format!("{}.{:09}", now / 1_000_000_000, now % 1_000_000_000);
    let path = format!("/events?until={until}&filters={filters}").replace('"', "%22");
    let answer = http::send(&server.dir, "GET", &path, "", Vec::new()).await;
    assert_eq!(answer.status, 200, "{}", answer.text());
    let events = answer.text();
    let events = events.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    let inspected = events.map(|event| {
        assert_eq!((&event["Type"], &event["scope"]), (&json!("image"), &json!("local")));
        let (action, attributes) = (&event["Action"], &event["Actor"]["Attributes"]);
        assert!(attributes["tier"] == "web" || action == "prune", "{event}");
        let name = attributes["name"].as_str().unwrap_or_default();
        let name = if name.starts_with("sha256:") { "ID" } else { name };
        format!("{} {name}", action.as_str().unwrap())
    });
    inspected.collect()
}

#[tokio::test]
async fn image_operations_emit_events() {
    let server = Server::start("images-events");
    load(&server, archive(&["web:1"])).await;
    server.json("POST", "/images/web:1/tag?repo=a.test:5000/b&tag=2", None).await;
    http::send(&server.dir, "GET", "/images/web:1/get", "", Vec::new()).await;
    server.json("DELETE", "/images/web:1", None).await;
    server.json("POST", "/images/prune?filters={%22dangling%22:{%22false%22:true}}", None).await;
    let all = [
        "load ID",
        "tag a.test:5000/b:2",
        "save ID",
        "untag web:1",
        "untag a.test:5000/b:2",
        "delete ID",
        "prune ",
    ];
    assert_eq!(image_events(&server, "{}").await, all);
    assert_eq!(image_events(&server, r#"{"type":["image"],"event":["tag"]}"#).await, all[1..2]);
    assert_eq!(image_events(&server, r#"{"image":["web"]}"#).await, all[3..4]);
    assert_eq!(image_events(&server, r#"{"image":["a.test:5000/b"]}"#).await, [all[1], all[4]]);
    assert!(image_events(&server, r#"{"type":["container"]}"#).await.is_empty());
}

#[tokio::test]
async fn an_archive_has_every_byte_of_its_images() {
    let (from, to) = (Server::start("images-from"), Server::start("images-to"));
    load(&from, archive(&["web:1", "web:2"])).await;
    let path = "/images/get?names=web:1&names=web:2";
    let saved = http::send(&from.dir, "GET", path, "", Vec::new()).await;
    assert_eq!((saved.status, saved.header("content-type")), (200, "application/x-tar"));
    let output = load(&to, saved.body.clone()).await;
    assert!(output.contains("web:1") && output.contains("web:2"), "{output}");
    let again = http::send(&to.dir, "GET", path, "", Vec::new()).await;
    assert!(saved.body == again.body, "the archives differ");
}

#[tokio::test]
async fn bad_image_requests_get_specific_errors() {
    let server = Server::start("images-wrong");
    for (method, path, status, expected) in [
        ("GET", "/images/nosuch/json", 404, "No such image: nosuch:latest"),
        ("GET", "/images/nosuch/get", 404, "No such image: nosuch"),
        ("GET", "/images/a/b/c", 404, "page not found"),
        ("GET", "/images/json?filters={%22x%22:[%22y%22]}", 400, "invalid filter 'x'"),
        ("DELETE", "/images/nosuch", 404, "No such image: nosuch:latest"),
        ("POST", "/images/nosuch/push?tag=1", 404, "An image does not exist locally"),
        ("POST", "/images/create?fromImage=Web&tag=1", 400, "invalid reference format"),
        ("POST", "/images/create?fromImage=web", 501, "--all-tags"),
        ("POST", "/images/create?fromSrc=http://a.test/b", 501, "docker import -"),
    ] {
        let (actual, answer) = server.json(method, path, None).await;
        assert_eq!(actual, status, "{method} {path}: {answer}");
        assert!(message(&answer).contains(expected), "{method} {path}: {answer}");
    }
    let (status, _) = server.post("/auth", json!({"serveraddress": "a.test"})).await;
    assert_eq!(status, 400);
    for archive in [b"no archive".to_vec(), vec![0; 1024], archive(&["web:1"])[..2000].to_vec()] {
        let output: Value = serde_json::from_str(&load(&server, archive).await).unwrap();
        assert!(output["error"].as_str().unwrap().contains("invalid archive"), "{output}");
    }
    assert_eq!(server.get("/images/json").await.1, json!([]));
}
