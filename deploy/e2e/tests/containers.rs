//! Runs pods in real containers, on a server with a real node in a network namespace.
//!
//! This needs root and the packages that `deploy/test` installs. `RAFTSMAN_E2E_NO_CONTAINERS=1` skips the test.
//! `RAFTSMAN_E2E_ONLY=text` runs only the scenarios whose names contain the text.

#[path = "containers/attacks.rs"]
mod attacks;
#[path = "containers/certificates.rs"]
mod certificates;
#[path = "containers/cluster.rs"]
mod cluster;
#[path = "containers/confinement.rs"]
mod confinement;
#[path = "containers/dual_stack.rs"]
mod dual_stack;
#[path = "containers/failures.rs"]
mod failures;
#[path = "containers/firewall.rs"]
mod firewall;
#[path = "containers/hooks.rs"]
mod hooks;
#[path = "containers/images.rs"]
mod images;
#[path = "containers/kills.rs"]
mod kills;
#[path = "containers/kubeadm.rs"]
mod kubeadm;
#[path = "containers/kubelet_config.rs"]
mod kubelet_config;
#[path = "containers/logs.rs"]
mod logs;
#[path = "containers/machines.rs"]
mod machines;
#[path = "containers/other_runtime.rs"]
mod other_runtime;
#[path = "containers/probes.rs"]
mod probes;
#[path = "containers/resources.rs"]
mod resources;
#[path = "containers/restarts.rs"]
mod restarts;
#[path = "containers/restore.rs"]
mod restore;
#[path = "containers/services.rs"]
mod services;
#[path = "containers/setup.rs"]
mod setup;
#[path = "containers/streams.rs"]
mod streams;
#[path = "containers/survival.rs"]
mod survival;
#[path = "containers/updates.rs"]
mod updates;
#[path = "containers/visitors.rs"]
mod visitors;
#[path = "containers/volumes.rs"]
mod volumes;
#[path = "containers/web.rs"]
mod web;

use anyhow::{Context, Result, ensure};
use cluster::Cluster;
use e2e::containers_are_skipped;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Held by each test, because two clusters would overload a small machine.
static ONE_CLUSTER: std::sync::Mutex<()> = std::sync::Mutex::new(());

type Scenario = (&'static str, fn(&Cluster) -> Result<()>);
type ExclusiveScenario = (&'static str, fn(&mut Cluster) -> Result<()>);

/// Scenarios that run at the same time. With more, the pods of each wait so long for the CPU that its steps time out.
const CONCURRENT_MAX: usize = 10;

const SCENARIOS: &[Scenario] = &[
    ("a Deployment serves pages", web::a_deployment_serves_pages),
    ("network: Services and DNS", services::pods_reach_services_and_the_api_server_by_name),
    ("network: the shop", services::the_shop_of_the_readme_works),
    ("environment and volumes", setup::containers_get_their_environment_and_volumes),
    ("StatefulSet with volumes", volumes::a_stateful_set_keeps_the_data_of_its_pods),
    ("PersistentVolumes of an administrator", volumes::static_volumes_are_bound_and_mounted),
    ("unsupported volumes and missing secrets", setup::unsupported_volumes_and_missing_secrets_are_reported),
    (
        "certificate and trust bundle of a pod",
        certificates::a_pod_gets_a_certificate_and_the_trust_bundle_of_its_signer,
    ),
    ("nested volumes", volumes::a_volume_can_be_inside_a_read_only_volume),
    ("restart of a failed container", restarts::a_failed_container_is_restarted),
    ("exit code and reason of a container", restarts::the_status_has_the_exit_code_and_reason_of_a_container),
    ("readiness probe with a command", probes::readiness_follows_an_exec_probe),
    ("liveness probe over HTTP", probes::a_failed_http_liveness_probe_restarts_the_container),
    ("startup probe", probes::a_startup_probe_delays_the_other_probes),
    ("readiness gate", probes::a_pod_is_ready_only_while_its_readiness_gate_is_true),
    ("lifecycle hooks", hooks::hooks_run_after_the_start_and_before_the_stop),
    ("grace period", hooks::a_pod_is_killed_at_the_end_of_its_grace_period),
    ("deletion during a postStart hook", hooks::a_deletion_does_not_wait_for_a_post_start_hook),
    ("sidecars", hooks::sidecars_end_after_the_main_containers),
    ("options of kubectl logs", logs::kubectl_logs_supports_its_options),
    ("streams of kubectl", streams::kubectl_reaches_processes_and_ports),
    ("streams through proxies", streams::the_api_server_proxies_to_nodes_pods_and_services),
    ("log rotation", logs::a_long_log_is_rotated_and_followed),
    ("probes over gRPC and HTTPS", probes::probes_work_over_grpc_and_https),
    ("image that cannot be pulled", images::an_image_that_cannot_be_pulled_is_reported_as_by_kubelet),
    ("container that cannot start", failures::a_container_that_cannot_be_created_or_started_has_a_reason),
    ("memory limit", failures::a_container_above_its_memory_limit_is_killed_with_the_reason_oom_killed),
    ("cgroups, resize and statistics", resources::a_pod_is_limited_measured_and_resized),
    ("runtime classes", resources::a_runtime_class_selects_the_handler),
    ("ephemeral container with an image volume", resources::an_ephemeral_container_sees_its_target_and_an_image_volume),
    ("ephemeral container with a missing volume", resources::an_ephemeral_container_waits_for_its_volumes),
    ("storage limit", failures::a_pod_above_its_storage_limit_is_evicted),
    ("failed init containers", failures::a_failed_init_container_is_restarted_or_fails_the_pod),
    ("security context", confinement::a_container_has_the_privileges_and_namespaces_of_its_pod_spec),
    ("changed ConfigMaps and Secrets", updates::changed_config_maps_and_secrets_reach_a_running_pod),
    ("status during the start", updates::the_status_shows_each_step_of_the_start),
    ("changed image", updates::a_changed_image_replaces_the_container),
    ("deleted pod with a finalizer", updates::a_deleted_pod_with_a_finalizer_keeps_its_final_status),
    ("mode of a volume", updates::a_volume_keeps_the_mode_that_a_container_has_set),
    ("restart with a file of a volume", restarts::a_container_that_mounts_a_single_file_is_restarted),
    ("huge termination message", attacks::a_huge_termination_message_is_cut),
    ("folder name that is not UTF-8", attacks::a_folder_name_that_is_not_utf_8_does_not_block_other_pods),
    ("forged SPDY frame", attacks::a_forged_spdy_frame_does_not_reach_the_runtime),
    ("blocked stop: shim", attacks::a_pod_whose_shim_hangs_is_stopped),
    ("blocked stop: attach", attacks::a_pod_is_stopped_although_a_client_of_attach_does_not_read),
    ("files that the runtime mounts", attacks::files_that_the_runtime_mounts_count_for_the_storage_limit),
    ("links in a mount path", attacks::links_in_a_mount_path_do_not_make_a_volume_writable),
    ("forced deletion", updates::a_forced_deletion_removes_the_pod_immediately_and_then_its_container),
];

/// Scenarios that stop the server or the runtime, so they run one after the other. The second one needs the pods of
/// "a Deployment serves pages".
const EXCLUSIVE: &[ExclusiveScenario] = &[
    ("hanging runtime", attacks::the_lease_and_the_server_work_while_the_runtime_hangs),
    ("restart of the server", survival::containers_survive_restarts_of_the_server),
    ("restore of a backup", restore::running_pods_return_to_the_state_of_a_backup),
    ("ten crashes of the server", kills::pods_are_consistent_after_ten_crashes_of_the_server),
];

// proves: AM-38, AM-39, AM-41, KL-12
// proves: KL-02, KL-04, KL-06, KL-07, KL-08, KL-09, CT-04, CT-27, SV-01, SV-02
// proves: KL-05, KL-13, KL-16, KL-20, KL-23
#[test]
fn real_containers_follow_their_pod_spec_and_survive_the_server() -> Result<()> {
    if containers_are_skipped() {
        return Ok(());
    }
    let _alone = ONE_CLUSTER.lock();
    let only = std::env::var("RAFTSMAN_E2E_ONLY").unwrap_or_default();
    let is_wanted = |name: &str| name.contains(&only);
    let mut cluster = Cluster::start()
        .context("failed to start a cluster with containers (`deploy/test` installs the required packages)")?;
    let wanted: Vec<&Scenario> = SCENARIOS.iter().filter(|(name, _)| is_wanted(name)).collect();
    let failures = run_together(&cluster, &wanted);
    ensure!(failures.is_empty(), "{}\n{}", failures.join("\n\n"), cluster.diagnostics());
    for (name, run) in EXCLUSIVE.iter().filter(|(name, _)| is_wanted(name)) {
        run(&mut cluster).with_context(|| format!("{name}\n{}", cluster.diagnostics()))?;
    }
    Ok(())
}

/// Runs scenarios on several threads, and returns the messages of those that failed.
fn run_together(cluster: &Cluster, scenarios: &[&Scenario]) -> Vec<String> {
    let next = AtomicUsize::new(0);
    let work = || {
        let mut failures = Vec::new();
        while let Some((name, run)) = scenarios.get(next.fetch_add(1, Ordering::Relaxed)) {
            if let Err(error) = run(cluster) {
                failures.push(format!("{name}: {error:#}"));
            }
        }
        failures
    };
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..CONCURRENT_MAX).map(|_| scope.spawn(work)).collect();
        threads.into_iter().flat_map(|thread| thread.join().expect("a scenario panicked")).collect()
    })
}
