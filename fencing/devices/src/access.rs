//! Creates the driver for a configured fence device, whatever the kind of the device.
//!
//! Each kind of device implements [`DeviceSettings`], which combines the validated settings from
//! `cluster.toml` with the secrets and certificates that they refer to. [`DeviceAccess`] hides the concrete
//! type of the result, so that callers can store and compare devices of different kinds.

use std::any::Any;
use std::fmt::{self, Debug};
use std::io;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use palisade_config::{Cluster, Device, Host, SecretRef, with_settings};
use palisade_ladder::{DeviceError, DeviceResponse};
use palisade_proto::HostId;
use tokio::time::Instant;

use crate::scsi::FenceSender;
use crate::{DeviceHandle, FenceDriver, PathCheckSchedule, Secret, spawn};

/// The time allowed for the logout after a one-off check.
const LOGOUT_TIMEOUT: Duration = Duration::from_secs(3);

/// What a driver needs in addition to the settings of its device.
pub struct DriverContext<'a> {
    /// Loads the secret that the configuration refers to.
    pub load_secret: &'a dyn Fn(&SecretRef) -> Result<Secret, String>,
    /// Reads a file that identifies a device, such as its certificate.
    pub read_file: &'a dyn Fn(&Path) -> io::Result<Vec<u8>>,
    /// The configuration of the whole cluster.
    pub cluster: &'a Cluster,
    /// The host that the device fences.
    pub fenced_host: HostId,
    /// The host on which the driver runs, or `None` if this machine is not a host of the cluster.
    pub local_host: Option<&'a Host>,
}

/// Connects the settings of one kind of device to its driver.
pub(crate) trait DeviceSettings {
    /// The settings together with the loaded secrets and anything else that the driver needs.
    type Config: Clone + Debug + PartialEq + Send + Sync + 'static;
    type Driver: FenceDriver + 'static;

    /// Loads the secrets and files that the settings refer to. The error says which setting is invalid.
    fn driver_config(&self, context: &DriverContext<'_>) -> Result<Self::Config, String>;

    /// Creates the driver without contacting the device. `sender` identifies the host that sends the
    /// commands, and is `None` if the driver is only used for a one-off check.
    fn open_driver(config: Self::Config, sender: Option<FenceSender>) -> Self::Driver;
}

/// Everything that is needed to create the driver for a configured device. Two values are equal if their
/// settings and secrets are equal.
#[derive(Clone, Debug)]
pub struct DeviceAccess(Arc<dyn AnyDriverFactory>);

impl DeviceAccess {
    /// Loads the secrets and certificates of `device`.
    ///
    /// # Errors
    /// Fails if a secret or a certificate cannot be read, or if the driver cannot use the settings.
    pub fn new(device: &Device, context: &DriverContext<'_>) -> Result<Self, String> {
        with_settings!(&device.kind, settings => Ok(Self(Arc::new(DriverFactory::new(settings, context)?))))
    }

    /// Checks once that the device is reachable, accepts the login and has the configured identity. Logs out
    /// afterwards.
    ///
    /// # Errors
    /// Returns the driver's error if the check fails.
    pub async fn check_path(&self, timeout: Duration) -> Result<DeviceResponse, DeviceError> {
        self.0.check_path(timeout).await
    }

    /// Runs the driver in its own task, which executes commands on behalf of `sender`.
    #[must_use]
    pub fn spawn(&self, sender: FenceSender, schedule: Option<PathCheckSchedule>) -> DeviceHandle {
        self.0.spawn(sender, schedule)
    }
}

impl PartialEq for DeviceAccess {
    fn eq(&self, other: &Self) -> bool {
        self.0.equals(other.0.as_any())
    }
}

impl Eq for DeviceAccess {}

type PathCheckFuture = Pin<Box<dyn Future<Output = Result<DeviceResponse, DeviceError>> + Send>>;

/// Creates drivers for the device kind `K` from a loaded configuration.
struct DriverFactory<K: DeviceSettings>(K::Config);

impl<K: DeviceSettings> DriverFactory<K> {
    fn new(settings: &K, context: &DriverContext<'_>) -> Result<Self, String> {
        settings.driver_config(context).map(Self)
    }
}

impl<K: DeviceSettings> Debug for DriverFactory<K> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The type-erased interface of [`DriverFactory`].
trait AnyDriverFactory: Debug + Send + Sync {
    fn as_any(&self) -> &dyn Any;
    fn equals(&self, other: &dyn Any) -> bool;
    fn check_path(&self, timeout: Duration) -> PathCheckFuture;
    fn spawn(&self, sender: FenceSender, schedule: Option<PathCheckSchedule>) -> DeviceHandle;
}

impl<K: DeviceSettings + 'static> AnyDriverFactory for DriverFactory<K> {
    fn as_any(&self) -> &dyn Any {
        self
    }

    fn equals(&self, other: &dyn Any) -> bool {
        other.downcast_ref::<Self>().is_some_and(|other| other.0 == self.0)
    }

    fn check_path(&self, timeout: Duration) -> PathCheckFuture {
        let mut driver = K::open_driver(self.0.clone(), None);
        Box::pin(async move {
            let result = driver.check_path(timeout).await;
            driver.close(Instant::now() + LOGOUT_TIMEOUT).await;
            result
        })
    }

    fn spawn(&self, sender: FenceSender, schedule: Option<PathCheckSchedule>) -> DeviceHandle {
        spawn(K::open_driver(self.0.clone(), Some(sender)), schedule)
    }
}
