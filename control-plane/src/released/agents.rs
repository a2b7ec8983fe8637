//! The released items of `control_plane::agents`.

pub use crate::state::sessions::{
    AgentIdentity as Identity, DeliveryStatus as Told, Duplicate, GRANTS_WAITING, KNOWN_FOR,
    SILENCE, Session, Sessions as Agents, TrialGrant as Grant,
};

pub mod accept {
    pub use crate::api::listener::{Connection, accept};
}

pub mod adoption {
    pub use crate::{
        recovery::adoption::{adopt, identify, take},
        state::agent_copies::{AgentCopies as Held, safe},
    };

    pub mod gathering {
        pub use crate::state::agent_copies::gathering::{AgentDecisions as Brought, Gathering};
    }
}

pub mod stream {
    pub use crate::agent_streams::{connection::connect, handshake::rate_limit::HelloLimit};

    pub mod asking {
        pub use crate::{
            aggregation::report_requests::ReportRequests as Asked,
            state::sessions::report_now::ReportNowOutbox as Slot,
        };
    }

    pub mod pace {
        pub use breaker_core::asking::pace::hot_reports;
    }
}

pub mod table {
    pub use crate::decisions::published::{Changes, Position, PublishedDecisions as Table};
}

pub mod wire {
    pub use crate::{
        agent_streams::grpc::{CONNECT, Inbound, Outbound, REPORT_LIMIT},
        api::agent_service::AgentServer,
    };
}
