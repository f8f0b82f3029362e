//! Links and removal of log files.

use super::*;

#[tokio::test(start_paused = true)]
async fn the_logs_of_removed_containers_are_removed() {
    let (folder, runtime) = (tempfile::tempdir().unwrap(), FaultyRuntime::new());
    let mut pod = pod("p");
    pod["spec"]["restartPolicy"] = json!("Never");
    run_containers(&runtime, "p", &["c"; 4], "exit:1").await;
    let file = |attempt: usize, suffix: &str| folder.path().join(format!("logs/a_p_p/c/{attempt}.log{suffix}"));
    std::fs::create_dir_all(file(0, "").parent().unwrap()).unwrap();
    for attempt in 0..4 {
        std::fs::write(file(attempt, ""), "").unwrap();
        std::fs::write(file(attempt, ".20260101-000000.gz"), "").unwrap();
    }
    let (api, supervisor) = (FakeApi::new([("nodes", node()), ("pods", pod)]), Supervisor::new());
    start(api.client(), options(folder.path()).0, Arc::new(runtime), Duration::ZERO, &supervisor).await.unwrap();
    let files = |attempt: usize| ["", ".20260101-000000.gz"].map(|suffix| file(attempt, suffix).exists());
    until(|| [0, 1].map(files) == [[false; 2]; 2]).await;
    assert_eq!([2, 3].map(files), [[true; 2]; 2], "the logs of the last two containers stay");
}

#[tokio::test(start_paused = true)]
async fn a_node_links_and_removes_only_its_own_logs_in_a_shared_folder() {
    let (folder, runtime, mut pod) = (tempfile::tempdir().unwrap(), FaultyRuntime::new(), pod("web"));
    pod["metadata"]["uid"] = json!("u");
    pod["spec"]["enableServiceLinks"] = json!(false);
    let [pods, links] = ["log/pods", "log/containers"].map(|path| folder.path().join(path));
    let (mut options, mut real) = options(&folder.path().join("node"));
    let config = format!("cgroupsPerQOS: false\nevictionHard: {{}}\npodLogsDir: {}", pods.display());
    real.kubelet = kubelet_config(&config).unwrap().into();
    let other_node = Real { root: folder.path().join("other"), ..real.clone() };
    for (node, name) in [(&real, "a_deleted_1"), (&other_node, "a_other_2")] {
        node.logs().create(name).unwrap();
        node.logs().link(name, "c/0.log", name).unwrap();
    }
    options.real = Some(real);
    let (api, supervisor) = (FakeApi::new([("nodes", node()), ("pods", pod.clone())]), Supervisor::new());
    start(api.client(), options, Arc::new(runtime.clone()), Duration::ZERO, &supervisor).await.unwrap();
    api.until(|write| (write.body["status"]["phase"] == "Running").then_some(())).await;
    let link = format!("web_a_c-{}.log", runtime.inner.list_containers(None).await.unwrap()[0].id);
    assert_eq!(std::fs::read_link(links.join(&link)).unwrap(), pods.join("a_web_u/c/0.log"));
    until(|| file_names(&pods) == ["a_other_2", "a_web_u"]).await;
    assert_eq!(file_names(&links), ["a_other_2", link.as_str()]);
    delete(&mut pod);
    api.change("pods", pod);
    until(|| file_names(&folder.path().join("node/logs")).is_empty()).await;
    assert_eq!([file_names(&pods), file_names(&links)], [["a_other_2"]; 2]);
}
