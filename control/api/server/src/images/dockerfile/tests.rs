//! The rewriting alone. The lab case `builds_match_docker` compares the images.

use proptest::prelude::*;

use super::*;

fn dockerfile(text: &str, given: &[(&str, &str)]) -> Dockerfile {
    Dockerfile {
        text: text.into(),
        given: given.iter().map(|&(name, value)| (name.into(), value.into())).collect(),
        predefined: [("BUILDPLATFORM".into(), "linux/arm64".into())].into(),
        ..Dockerfile::default()
    }
}

/// The rewritten text, in which the image `redis` has the id `id-redis`.
fn text_of(dockerfile: &Dockerfile) -> String {
    let bases = dockerfile.rewrite(&BTreeMap::new()).unwrap().bases;
    let ids = bases.iter().map(|base| (base.clone(), format!("id-{}", base.name))).collect();

    String::from_utf8(dockerfile.rewrite(&ids).unwrap().text).unwrap()
}

#[test]
fn stages_are_not_images() {
    let text = r#"ARG GO=1.2 BASE="alpine"
        from --platform=$BUILDPLATFORM golang:${GO}$UNDECLARED as Build
        # FROM comment
        ARG BASE=local
        RUN --mount=type=bind,from=tools,target=/t \
            from nothing
        FROM $BASE AS alpine
        COPY --from=build --chown=1 /a /a
        COPY --from=0 /a /a
        COPY \
          --from=nginx:1 /a /a
        FROM scratch"#;

    for text in [text.to_owned(), format!("\u{feff}{}", text.replace('\n', "\r\n"))] {
        let dockerfile = dockerfile(&text, &[("GO", "1.9"), ("UNDECLARED", "x")]);
        let bases = dockerfile.rewrite(&BTreeMap::new()).unwrap().bases;

        let found = Vec::from_iter(bases.into_iter().map(|it| it.name + " " + &it.platform));
        assert_eq!(found, ["alpine ", "golang:1.9 linux/arm64", "nginx:1 ", "tools "]);
    }
}

#[test]
fn a_stage_hides_the_image_of_its_name_once_it_is_finished() {
    let text = "FROM redis AS Redis\nCOPY --from=redis /a /\nFROM redis\nCOPY --from=REDIS /b /";
    let text = text_of(&dockerfile(text, &[]));

    for line in ["FROM id-redis AS redis", "=id-redis /a", "FROM redis AS", "=redis /b"] {
        assert!(text.contains(line), "{line} in {text}");
    }
}

#[test]
fn a_name_is_refused_unless_arguments_decide_it() {
    for text in [
        "FROM a\nENV X=b\nCOPY --from=$X /a /",
        "FROM a\nARG X=b\nENV W=1 X=c\nCOPY --from=$X /a /",
        "FROM a AS first\nENV X c\nFROM first\nARG X=b\nRUN --mount=from=$X,target=/a true",
        "FROM a\nENV X=1\nARG Y=b$X\nCOPY --from=$Y /a /",
        "FROM a\nCOPY --from=${OF_THE_BASE:-b} /a /",
        "FROM a\nARG X\nCOPY --from=$X /a /",
        "FROM a\nARG X=later\nCOPY --from=$X /a /\nFROM a AS later",
        "ARG X=1.2\nFROM a${X%.*}",
        "ARG X=1.2\nARG Y=${X#1}\nFROM a$Y",
        "ARG X\nFROM a${X:?}",
        "FROM $X",
        "ARG X=b\nFROM a\nCOPY --from=$X /a /",
    ] {
        assert!(dockerfile(text, &[]).rewrite(&BTreeMap::new()).is_err(), "{text}");
    }

    for text in [
        "FROM a\nARG X=b\nENV W X\nCOPY --from=$X /a /",
        "FROM a\nRUN --mount=\"from=b,target=/a\" true",
        "ARG X=b\nFROM a\nENV X=c\nFROM a\nARG X\nENV X=${X}\nCOPY --from=$X /a /",
        "ARG X=b\nFROM a\nENV X=c\nFROM ${X:?}",
    ] {
        assert!(text_of(&dockerfile(text, &[])).contains("id-b"), "{text}");
    }
}

#[test]
fn an_argument_changes_the_text_from_its_declaration_on() {
    let text = "ARG A\nARG B=${A%.*}\nFROM redis\nRUN slow\nARG B\nENV W=$B";
    let [first, second] = ["1", "2"].map(|value| text_of(&dockerfile(text, &[("A", value)])));

    assert_ne!(first, second);
    assert_eq!(first.split("RUN slow").next(), second.split("RUN slow").next());
}

#[test]
fn only_mounted_files_make_each_build_differ() {
    for (mount, differs) in [
        ("type=bind,target=/a", true),
        ("target=/a", true),
        ("type=cache,from=tools,target=/a", true),
        ("target=/a,type=cache", false),
    ] {
        let text = format!("FROM redis\nRUN --mount={mount} true");
        let second = Dockerfile { build_id: 2, ..dockerfile(&text, &[]) };

        assert_eq!(text_of(&dockerfile(&text, &[])) != text_of(&second), differs, "{mount}");
    }
}

#[test]
fn documents_and_bytes_stay_as_they_are() {
    for step in [
        &b"RUN python3 - <<'END'\nfrom os import path\n\n# kept \\\n END\nEND\n"[..],
        b"RUN cat << A 3<<-B\narg\nA\n\targ\n\tB\n",
        b"RUN echo $((1 <<3)) caf\xe9 \xc3\xa0\n",
    ] {
        let text = [b"FROM first\n", step, b"FROM second"].concat();
        let dockerfile = Dockerfile { text, ..Dockerfile::default() };
        let rewritten = dockerfile.rewrite(&BTreeMap::new()).unwrap();

        assert!(rewritten.text.windows(step.len()).any(|part| part == step), "{rewritten:?}");
        assert_eq!(rewritten.bases.len(), 2);
        assert_eq!(rewritten.has_documents, !step.starts_with(b"RUN echo"));
    }
}

#[test]
fn a_badly_saved_file_is_refused_with_the_cause() {
    for (text, cause) in [
        ("", "has no FROM"),
        ("FROM a AS b\0\nFROM b", "name the stage"),
        ("# old line ends\rFROM a\r", "CRLF"),
        ("FROM a\rRUN true\r", "CRLF"),
        ("F\0R\0O\0M\0 \0a\0\n\0", "UTF-8"),
        ("FROM a\nFROM\u{a0}b AS c\nFROM c", r"FROM\u{a0}"),
    ] {
        let error = dockerfile(text, &[]).rewrite(&BTreeMap::new()).unwrap_err();
        assert!(error.message.contains(cause), "{error:?}");
    }
}

proptest! {
    #[test]
    fn any_text_is_refused_or_gets_a_cache_key(
        text in "((FROM |ARG|RUN|COPY| --from=| --mount=| <<|[a0= $'\"{}#é\\\\\n]){0,5}\n){0,9}",
    ) {
        let text = format!("FROM first\n{text}");
        if let Ok(rewritten) = dockerfile(&text, &[]).rewrite(&BTreeMap::new()) {
            let text = String::from_utf8_lossy(&rewritten.text);
            prop_assert!(text.contains("-stage-0\nARG mesh_cache_"));
        }
    }
}
