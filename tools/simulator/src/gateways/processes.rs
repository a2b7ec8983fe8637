//! Runs a scenario with real processes in real time: Rampmeter's programs and nginx, each in front
//! of its own backends. Everything listens on 127.0.0.1, so connecting takes no time. Requests,
//! responses and the control plane's streams get simulated delays.

use std::{
    cell::RefCell, collections::BTreeMap, fmt::Write, net::SocketAddr, path::Path,
    process::Command, rc::Rc, sync::Arc, time::Duration,
};

use anyhow::{Context, ensure};
use bench::{
    gateway::nginx_program,
    machine::{free_address, listens},
};
use e2e::{AgentStart, ControlPlane, Process};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpSocket, TcpStream, tcp},
    runtime::Builder,
    sync::mpsc,
    task::{LocalSet, spawn_local},
    time::{sleep, timeout},
};

use crate::{
    model::{
        Clock, Stage,
        backends::Backends,
        callers::{self, Answer, Gateways, Run},
        http,
    },
    scenario::{calls::Call, map::plane_is_back},
};

/// The maximum number of agents, each of which is a process. `MOST_RATE` is the highest request
/// rate that one thread can generate and serve on time.
const MOST_AGENTS: usize = 50;
const MOST_RATE: f64 = 2000.0;

/// The seconds until the first request while processes are still starting. Once they have started,
/// the clock is reset to `LEAD` seconds before the first request.
const STARTING: f64 = 3600.0;
const LEAD: f64 = 2.0;

/// The maximum time for an agent to connect to the control plane.
const CONNECTED_WITHIN: Duration = Duration::from_secs(30);

/// The seconds for which a client keeps an idle connection. This is shorter than every gateway's
/// idle timeout.
const KEPT: f64 = 40.0;

/// The maximum number of chunks in transit in one direction of a control plane connection.
const PIECES: usize = 1024;

/// Runs a scenario through Rampmeter and nginx at the same time.
pub(crate) fn run(stage: &Arc<Stage>) -> anyhow::Result<[Run; 2]> {
    let scenario = &stage.scenario;
    let agents = scenario.agents;
    let rate = stage.calls.len() as f64 / scenario.end;
    ensure!(
        agents <= MOST_AGENTS,
        "agents={agents}: at most {MOST_AGENTS} run as processes"
    );
    ensure!(
        rate <= MOST_RATE,
        "{rate:.0} requests a second: at most {MOST_RATE} run in real time"
    );
    ensure!(
        !scenario.streams
            && scenario.endpoints_at(0.0) == scenario.endpoints
            && !scenario.deploys()
            && !scenario.has_downtimes(),
        "streams=1, and endpoints that start or stop, run only in virtual time"
    );
    let folder = tempfile::tempdir()?;
    let runtime = Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(LocalSet::new().run_until(async {
        let backends = [(); 2].map(|()| Backends::new(stage.clone(), Clock::start(STARTING)));
        let [of_rampmeter, of_nginx] = &backends;
        let nginx = start_nginx(of_nginx, folder.path()).await?;
        let rampmeter = start_rampmeter(of_rampmeter, folder.path()).await?;
        let clock = Clock::start(LEAD);
        backends
            .iter()
            .for_each(|backends| backends.clock.set(clock));
        let runs = tokio::try_join!(
            callers::run(of_rampmeter, Rc::new(rampmeter)),
            callers::run(of_nginx, Rc::new(nginx)),
        );
        runs.map(Into::into)
    }))
}

/// A set of running gateways, and the clients' idle connections to them.
struct Running {
    backends: Rc<Backends>,
    addresses: Vec<SocketAddr>,
    idle: RefCell<BTreeMap<(usize, u32), Vec<Idle>>>,
    _processes: Vec<Process>,
}

/// A connection, and when it was last used.
type Idle = (TcpStream, f64);

impl Running {
    fn new(backends: &Rc<Backends>, addresses: Vec<SocketAddr>, processes: Vec<Process>) -> Self {
        Self {
            backends: backends.clone(),
            addresses,
            idle: RefCell::default(),
            _processes: processes,
        }
    }

    async fn exchange(&self, call: &Call) -> anyhow::Result<Answer> {
        let key = (call.agent, call.user);
        let idle = self.idle.borrow_mut().entry(key).or_default().pop();
        let mut stream = match idle.filter(|(_, used)| self.backends.now() - used < KEPT) {
            Some((stream, _)) => stream,
            None => {
                let socket = TcpSocket::new_v4()?;
                socket.set_nodelay(true)?;
                socket.bind((call.address(), 0).into())?;
                socket.connect(self.addresses[call.agent]).await?
            }
        };
        let (answer, is_open) = http::exchange(&mut stream, call).await?;
        if is_open {
            let idle = (stream, self.backends.now());
            self.idle.borrow_mut().entry(key).or_default().push(idle);
        }
        Ok(answer)
    }
}

impl Gateways for Running {
    const BUFFERS_UPLOADS: bool = false;

    async fn ask(&self, call: &Call) -> Answer {
        self.exchange(call).await.unwrap_or(Answer::Broken)
    }
}

/// Listens on a free port, and serves each connection in a task of its own.
async fn listen<F: Future + 'static>(
    serve: impl Fn(TcpStream) -> F + 'static,
) -> anyhow::Result<SocketAddr> {
    let socket = TcpSocket::new_v4()?;
    socket.set_nodelay(true)?;
    socket.bind(([127, 0, 0, 1], 0).into())?;
    let listener: TcpListener = socket.listen(4096)?;
    let address = listener.local_addr()?;
    spawn_local(async move {
        while let Ok((stream, _)) = listener.accept().await {
            spawn_local(serve(stream));
        }
    });
    Ok(address)
}

/// Starts all backend endpoints, and returns their addresses in index order.
async fn start_endpoints(backends: &Rc<Backends>) -> anyhow::Result<Vec<SocketAddr>> {
    let mut addresses = Vec::new();
    for instance in backends.stage.scenario.all_instances() {
        let backends = backends.clone();
        addresses.push(
            listen(move |stream| http::serve(backends.clone(), instance, stream, |_| ())).await?,
        );
    }
    Ok(addresses)
}

async fn start_rampmeter(backends: &Rc<Backends>, folder: &Path) -> anyhow::Result<Running> {
    let Stage { scenario, map, .. } = &*backends.stage;
    let endpoints = start_endpoints(backends).await?;
    let file = folder.join("fleet.yaml");
    let text = scenario.fleet_file(map, 0.0, |instance| {
        endpoints[scenario.index(instance)].to_string()
    });
    std::fs::write(&file, text)?;
    let plane = ControlPlane::start(&file, "memory").await?;
    let mut addresses = Vec::new();
    let mut processes = Vec::new();
    for number in 0..scenario.agents {
        let pop = scenario.pop_of(number);
        let id = format!("agent{number}");
        let pop_name = format!("pop{pop}");
        let start = if scenario.plane {
            let backends = backends.clone();
            let plane = plane.address;
            let link = listen(move |stream| relay(backends.clone(), pop, stream, plane)).await?;
            AgentStart::new(&id, &pop_name, &format!("http://{link}"), folder)
        } else {
            AgentStart::alone(&id, &pop_name, &file, folder)
        };
        let agent = start.launch().await?;
        let ready = timeout(CONNECTED_WITHIN, async {
            while !agent.is_ready().await {
                sleep(Duration::from_millis(20)).await;
            }
        });
        let late = || format!("{id} is not ready:\n{}", agent.process.output());
        ready.await.with_context(late)?;
        addresses.push(agent.address);
        processes.push(agent.process);
    }
    processes.push(plane.process);
    Ok(Running::new(backends, addresses, processes))
}

/// Relays an agent's connection to the control plane, adding the network delay of the agent's POP.
async fn relay(
    backends: Rc<Backends>,
    pop: usize,
    agent: TcpStream,
    plane: SocketAddr,
) -> anyhow::Result<()> {
    let back = plane_is_back(&backends.stage.scenario, backends.now());
    backends.clock.get().reach(back).await;
    let plane = TcpStream::connect(plane).await?;
    plane.set_nodelay(true)?;
    let (from_agent, to_agent) = agent.into_split();
    let (from_plane, to_plane) = plane.into_split();
    tokio::try_join!(
        delay(&backends, pop, from_agent, to_plane),
        delay(&backends, pop, from_plane, to_agent),
    )?;
    Ok(())
}

async fn delay(
    backends: &Backends,
    pop: usize,
    mut from: tcp::OwnedReadHalf,
    mut to: tcp::OwnedWriteHalf,
) -> anyhow::Result<()> {
    let Stage { scenario, map, .. } = &*backends.stage;
    let (sender, mut pieces) = mpsc::channel(PIECES);
    let read = async move {
        let mut piece = [0; 4096];
        while let length @ 1.. = from.read(&mut piece).await? {
            let clock = backends.clock.get();
            let arrival = map.arrival_at_plane(scenario, pop, clock.now());
            sender
                .send((clock, arrival, piece[..length].to_vec()))
                .await?;
        }
        anyhow::Ok(())
    };
    let write = async move {
        while let Some((clock, arrival, piece)) = pieces.recv().await {
            clock.reach(arrival).await;
            to.write_all(&piece).await?;
        }
        anyhow::Ok(())
    };
    tokio::try_join!(read, write).map(drop)
}

/// Starts one nginx process with a separate `upstream` block for each gateway, because separate
/// gateways do not share failure state.
async fn start_nginx(backends: &Rc<Backends>, folder: &Path) -> anyhow::Result<Running> {
    let stage = &backends.stage;
    let endpoints = start_endpoints(backends).await?;
    let mut text = "daemon off; master_process off; pid nginx.pid; error_log stderr crit;\n\
                    events { worker_connections 16000; }\n\
                    http { access_log off; proxy_http_version 1.1; proxy_set_header Connection '';\n"
        .to_owned();
    for kind in ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"] {
        writeln!(text, "{kind}_temp_path temporary;")?;
    }
    let mut addresses = Vec::new();
    while addresses.len() < stage.scenario.agents {
        let address = free_address()?;
        addresses.extend((!addresses.contains(&address)).then_some(address));
    }
    for (gateway, address) in addresses.iter().enumerate() {
        writeln!(text, "upstream of{gateway} {{")?;
        for (rank, region) in stage.order(gateway).iter().enumerate() {
            for instance in stage.scenario.instances(*region) {
                let backup = if rank > 0 { " backup" } else { "" };
                writeln!(
                    text,
                    "  server {}{backup};",
                    endpoints[stage.scenario.index(instance)]
                )?;
            }
        }
        writeln!(text, "  keepalive 64;\n}}")?;
        let location = format!("location / {{ proxy_pass http://of{gateway}; }}");
        writeln!(text, "server {{ listen {address}; {location} }}")?;
    }
    std::fs::write(folder.join("nginx.conf"), text + "}\n")?;
    let mut command = Command::new(nginx_program()?);
    command
        .args(["-e", "stderr", "-c", "nginx.conf", "-p"])
        .arg(folder);
    let mut process = Process::start("nginx", &mut command)?;
    for address in &addresses {
        listens(&mut process, *address).await?;
    }
    Ok(Running::new(backends, addresses, vec![process]))
}
