//! Checks the fields of one container.

use super::{Rejection, is_empty};
use k8s_openapi::api::core::v1::{
    Container, EnvVarSource, GRPCAction, HTTPGetAction, Lifecycle, LifecycleHandler, Probe, ResourceRequirements,
    SecurityContext, VolumeMount,
};

pub(in crate::pods) fn check(container: &Container) -> Result<(), Rejection> {
    let Container {
        // `config`, `environment`, `worker`, `plan`.
        args: _,
        command: _,
        env_from: _,
        image: _,
        image_pull_policy: _,
        name,
        ports: _,
        restart_policy: _,
        restart_policy_rules: _,
        stdin: _,
        stdin_once: _,
        termination_message_path: _,
        termination_message_policy: _,
        tty: _,
        volume_devices: _,
        working_dir: _,
        // `resize`.
        resize_policy: _,
        env,
        lifecycle,
        liveness_probe,
        readiness_probe,
        resources,
        security_context,
        startup_probe,
        volume_mounts,
    } = container;
    let named = |what: &str| format!("container {name:?}: {what}");
    security_context.iter().for_each(of_security);
    resources.iter().for_each(of_resources);
    env.iter().flatten().filter_map(|variable| variable.value_from.as_ref()).for_each(of_variable);
    let found = lifecycle.as_ref().and_then(of_lifecycle).map(str::to_owned);
    let mut probes = [liveness_probe, readiness_probe, startup_probe].into_iter().flatten();
    let found = found.or_else(|| probes.find_map(of_probe).map(str::to_owned));
    let found = found.or_else(|| volume_mounts.iter().flatten().find_map(of_mount).map(str::to_owned));
    found.map_or(Ok(()), |what| Err(Rejection::unsupported(named(&what))))
}

/// All fields are supported. They are listed so that a new one causes a compile error.
fn of_variable(source: &EnvVarSource) {
    let EnvVarSource {
        // `environment`.
        config_map_key_ref: _,
        field_ref: _,
        file_key_ref: _,
        resource_field_ref: _,
        secret_key_ref: _,
    } = source;
}

/// All fields are supported. They are listed so that a new one causes a compile error.
fn of_resources(resources: &ResourceRequirements) {
    // `hardware` and `container_setup::security`; `admission` compares the amounts with the node's capacity.
    let ResourceRequirements { claims: _, limits: _, requests: _ } = resources;
}

/// All fields are supported. They are listed so that a new one causes a compile error.
fn of_security(context: &SecurityContext) {
    let SecurityContext {
        // `container_setup::security`.
        allow_privilege_escalation: _,
        app_armor_profile: _,
        capabilities: _,
        privileged: _,
        proc_mount: _,
        read_only_root_filesystem: _,
        run_as_group: _,
        run_as_non_root: _,
        run_as_user: _,
        se_linux_options: _,
        seccomp_profile: _,
        // For Windows; ignored on Linux.
        windows_options: _,
    } = context;
}

fn of_lifecycle(lifecycle: &Lifecycle) -> Option<&'static str> {
    let Lifecycle { post_start, pre_stop, stop_signal } = lifecycle;
    let of_hook = |hook: &LifecycleHandler| {
        // A `tcpSocket` fails when the hook runs, as in the kubelet.
        let LifecycleHandler { exec: _, http_get, sleep: _, tcp_socket: _ } = hook;
        http_get.as_ref().and_then(of_request)
    };
    let stop_signal = stop_signal.as_ref().map(|_| "lifecycle.stopSignal");
    stop_signal.or_else(|| [post_start, pre_stop].into_iter().flatten().find_map(of_hook))
}

fn of_probe(probe: &Probe) -> Option<&'static str> {
    let Probe {
        // `probes`.
        exec: _,
        failure_threshold: _,
        initial_delay_seconds: _,
        period_seconds: _,
        success_threshold: _,
        tcp_socket: _,
        termination_grace_period_seconds: _,
        timeout_seconds: _,
        grpc,
        http_get,
    } = probe;
    let of_call = |call: &GRPCAction| {
        let GRPCAction { port: _, service: _, mode } = call;
        mode.as_deref().filter(|mode| *mode != "Plaintext").map(|_| "grpc.mode TLS")
    };
    grpc.as_ref().and_then(of_call).or_else(|| http_get.as_ref().and_then(of_request))
}

fn of_request(get: &HTTPGetAction) -> Option<&'static str> {
    let HTTPGetAction { host: _, http_headers: _, path: _, port: _, scheme: _, protocol } = get;
    protocol.as_ref().map(|_| "httpGet.protocol")
}

fn of_mount(mount: &VolumeMount) -> Option<&'static str> {
    let VolumeMount {
        // `container_setup::storage`.
        mount_path: _,
        mount_propagation: _,
        name: _,
        read_only: _,
        recursive_read_only: _,
        sub_path: _,
        sub_path_expr: _,
        bind_mount_options,
    } = mount;
    (!is_empty(bind_mount_options)).then_some("volumeMounts.bindMountOptions")
}
