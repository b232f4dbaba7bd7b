//! From a configured device to its driver, whatever its kind is. The configuration has checked the settings already. Each driver adds only
//! the secrets, and what it has to know of its surroundings.

use std::any::Any;
use std::fmt::{self, Debug};
use std::io;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use palisade_config::{Cluster, Device as Configured, Host, SecretRef, with_settings};
use palisade_ladder::{DeviceError, DeviceResponse};
use palisade_proto::HostId;
use tokio::time::Instant;

use crate::scsi::FenceSender;
use crate::{DeviceHandle, FenceDriver, PathCheckSchedule, Secret, spawn};

/// How long the driver may take to close its session after a single proof.
const LEAVE: Duration = Duration::from_secs(3);

/// What a driver needs besides the settings of its device.
pub struct DriverContext<'a> {
    /// Reads a secret from where the configuration says that it lies.
    pub load_secret: &'a dyn Fn(&SecretRef) -> Result<Secret, String>,
    /// Reads a file that identifies a device, such as its certificate.
    pub read_file: &'a dyn Fn(&Path) -> io::Result<Vec<u8>>,
    /// The whole configuration.
    pub cluster: &'a Cluster,
    /// The host that the device fences.
    pub fenced_host: HostId,
    /// The host that uses the device, if it is one of the cluster's.
    pub local_host: Option<&'a Host>,
}

/// The settings of one kind of device, as its driver uses them.
pub(crate) trait DeviceSettings {
    /// The settings with the secrets, and with what the driver has to know of its surroundings.
    type Config: Clone + Debug + PartialEq + Send + Sync + 'static;
    type Driver: FenceDriver + 'static;

    /// Fails with what is wrong, and where.
    fn driver_config(&self, around: &DriverContext<'_>) -> Result<Self::Config, String>;

    /// `me` gives the orders to the device. Without `me`, the driver can only prove the path once.
    fn open_driver(config: Self::Config, me: Option<FenceSender>) -> Self::Driver;
}

/// How to reach a configured device.
#[derive(Clone, Debug)]
pub struct DeviceAccess(Arc<dyn Erased>);

impl DeviceAccess {
    /// Reads the secrets and certificates from where the configuration says. Fails with what is wrong, and where.
    ///
    /// # Errors
    /// A secret or a certificate cannot be read, or the driver cannot use the settings.
    pub fn new(device: &Configured, around: &DriverContext<'_>) -> Result<Self, String> {
        with_settings!(&device.kind, settings => Ok(Self(Arc::new(Ready::of(settings, around)?))))
    }

    /// Proves once that the device works, then closes the session.
    ///
    /// # Errors
    /// Those of the driver.
    pub async fn check_path(&self, within: Duration) -> Result<DeviceResponse, DeviceError> {
        self.0.prove(within).await
    }

    /// Gives the device a task of its own, which carries out the orders of `me`.
    #[must_use]
    pub fn spawn(&self, me: FenceSender, reprove: Option<PathCheckSchedule>) -> DeviceHandle {
        self.0.spawn(me, reprove)
    }
}

impl PartialEq for DeviceAccess {
    fn eq(&self, other: &Self) -> bool {
        self.0.is(other.0.as_any())
    }
}

impl Eq for DeviceAccess {}

type ProofOutcome = Pin<Box<dyn Future<Output = Result<DeviceResponse, DeviceError>> + Send>>;

/// A kind of device with the configuration of its driver.
struct Ready<K: DeviceSettings>(K::Config);

impl<K: DeviceSettings> Ready<K> {
    fn of(settings: &K, around: &DriverContext<'_>) -> Result<Self, String> {
        settings.driver_config(around).map(Self)
    }
}

impl<K: DeviceSettings> Debug for Ready<K> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// [`Ready`] without its type.
trait Erased: Debug + Send + Sync {
    fn as_any(&self) -> &dyn Any;
    fn is(&self, other: &dyn Any) -> bool;
    fn prove(&self, within: Duration) -> ProofOutcome;
    fn spawn(&self, me: FenceSender, reprove: Option<PathCheckSchedule>) -> DeviceHandle;
}

impl<K: DeviceSettings + 'static> Erased for Ready<K> {
    fn as_any(&self) -> &dyn Any {
        self
    }

    fn is(&self, other: &dyn Any) -> bool {
        other.downcast_ref::<Self>().is_some_and(|other| other.0 == self.0)
    }

    fn prove(&self, within: Duration) -> ProofOutcome {
        let mut device = K::open_driver(self.0.clone(), None);
        Box::pin(async move {
            let answer = device.check_path(within).await;
            device.close(Instant::now() + LEAVE).await;
            answer
        })
    }

    fn spawn(&self, me: FenceSender, reprove: Option<PathCheckSchedule>) -> DeviceHandle {
        spawn(K::open_driver(self.0.clone(), Some(me)), reprove)
    }
}
