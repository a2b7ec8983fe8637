//! Typical nginx and HAProxy configurations for proxying to one backend: keep-alive connections on
//! both sides, `X-Forwarded-For` and `Via` headers for the backend, no access log, and one worker.

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    process::Command,
};

use crate::{
    gateway::Duty,
    machine::{on_the_gateways_core, program},
};

/// The connection limit. The largest benchmark needs less: 5,000 client connections and as many
/// backend connections.
const MAX_CONNECTIONS: usize = 12_000;

/// Returns the path of the nginx executable.
///
/// # Errors
/// Fails if nginx is not installed.
pub fn nginx_program() -> anyhow::Result<PathBuf> {
    program("nginx", "nginx")
}

/// Returns the path of the HAProxy executable.
///
/// # Errors
/// Fails if HAProxy is not installed.
pub fn haproxy_program() -> anyhow::Result<PathBuf> {
    program("haproxy", "haproxy")
}

/// Writes an nginx configuration to `dir`, which nothing else may use, and returns the command that
/// serves on `listen`.
///
/// # Errors
/// Fails if nginx is not installed or the configuration cannot be written.
pub fn nginx(listen: SocketAddr, duty: &Duty, dir: &Path) -> anyhow::Result<Command> {
    std::fs::create_dir_all(dir)?;
    std::fs::write(dir.join("nginx.conf"), nginx_config(listen, duty))?;
    let mut command = on_the_gateways_core(&nginx_program()?);
    command.args(["-e", "stderr", "-c", "nginx.conf", "-p"]);
    command.arg(dir);
    Ok(command)
}

/// Writes an HAProxy configuration to `dir`, and returns the command that serves on `listen`.
///
/// # Errors
/// Fails if HAProxy is not installed or the configuration cannot be written.
pub fn haproxy(listen: SocketAddr, duty: &Duty, dir: &Path) -> anyhow::Result<Command> {
    std::fs::create_dir_all(dir)?;
    let file = dir.join("haproxy.cfg");
    std::fs::write(&file, haproxy_config(listen, duty))?;
    let mut command = on_the_gateways_core(&haproxy_program()?);
    command.arg("-db").arg("-f").arg(file);
    Ok(command)
}

fn nginx_config(listen: SocketAddr, duty: &Duty) -> String {
    let (upstream, answer) = match duty.backend {
        Some(backend) => (
            format!(
                "upstream lab {{ server {backend}; keepalive 512; keepalive_requests 1000000000; }}"
            ),
            "proxy_pass http://lab;
            proxy_http_version 1.1;
            proxy_set_header Connection \"\";
            proxy_set_header Host $http_host;
            proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for;
            proxy_set_header Via \"1.1 lab\";
            # The disk is not what is measured.
            proxy_max_temp_file_size 0;",
        ),
        None => (String::new(), "return 503;"),
    };
    let http2 = if duty.http2 { " http2" } else { "" };
    let (ssl, identity) = match &duty.identity {
        Some(file) => {
            let file = file.display();
            let lines = format!("ssl_certificate {file}; ssl_certificate_key {file};");
            (" ssl", lines)
        }
        None => ("", String::new()),
    };
    let (redirect, fields) = if duty.filters {
        (
            "location = /old { return 301 /lab; }",
            "proxy_set_header X-Env lab;
            proxy_set_header X-Debug \"\";
            add_header Strict-Transport-Security max-age=31536000 always;",
        )
    } else {
        ("", "")
    };
    let temporary: String = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        .map(|module| format!("{module}_temp_path {module};\n    "))
        .concat();
    format!(
        "daemon off;
pid nginx.pid;
worker_processes 1;
worker_rlimit_nofile {descriptors};
events {{ worker_connections {MAX_CONNECTIONS}; }}
http {{
    access_log off;
    keepalive_timeout 75s;
    keepalive_requests 1000000000;
    {temporary}{upstream}
    server {{
        listen {listen}{ssl}{http2} backlog=4096;
        {identity}
        {redirect}
        location / {{
            {fields}
            {answer}
        }}
    }}
}}
",
        descriptors = MAX_CONNECTIONS + 100,
    )
}

fn haproxy_config(listen: SocketAddr, duty: &Duty) -> String {
    let protocol = if duty.http2 { " proto h2" } else { "" };
    let identity = match &duty.identity {
        Some(file) => format!(" ssl crt {}", file.display()),
        None => String::new(),
    };
    let (answer, backend) = match duty.backend {
        Some(backend) => (
            "default_backend lab",
            format!("backend lab\n    server lab {backend} pool-max-conn 1024\n"),
        ),
        None => ("http-request return status 503", String::new()),
    };
    let filters = if duty.filters {
        "http-request redirect location /lab code 301 if { path /old }
    http-request set-header X-Env lab
    http-request del-header X-Debug
    http-after-response add-header Strict-Transport-Security max-age=31536000"
    } else {
        ""
    };
    format!(
        "global
    nbthread 1
    maxconn {front}
defaults
    mode http
    timeout client 75s
    timeout server 15s
    timeout connect 1s
    timeout http-keep-alive 75s
    http-reuse always
    option forwardfor
frontend front
    bind {listen}{identity}{protocol} backlog 4096
    http-request add-header Via \"1.1 lab\"
    {filters}
    {answer}
{backend}",
        front = MAX_CONNECTIONS / 2,
    )
}
