package api

import (
	"context"
	"io"
	"iter"
	"net/http"
	"time"

	"vmctl/vm/specs"
)

// This file has one interface for each service of which the handlers call several methods. A service may call an
// onProgress callback frequently.

// Router finds the node that must serve a request, and reaches its agent.
type Router interface {
	// GuestName returns the name of the guest with that UUID, and any other text unchanged.
	GuestName(nameOrUUID string) string
	// Route returns a transport to the named guest's owner if that is another node, or an error if that
	// node is unreachable. Otherwise it returns nil, and this node serves the request.
	Route(name string) (http.RoundTripper, error)
	// PeerNames lists the other nodes.
	PeerNames() []string
	// RouteToNode returns a transport to another node, or an error if it is unknown or unreachable.
	RouteToNode(name string) (http.RoundTripper, error)
	// FindTakeover returns the lost owner of a stopped guest, and the node that has its replica, which may be this one. It
	// returns "" for any other guest.
	FindTakeover(ctx context.Context, name string) (owner, replicaNode string)
	// TakeOverForCommand makes this node the owner of such a guest if it has the replica. It does nothing otherwise.
	TakeOverForCommand(ctx context.Context, name string) (isOwner bool, _ error)
}

// GuestViewer describes guests.
type GuestViewer interface {
	// List returns all guests.
	List(ctx context.Context) ([]VM, error)
	// Show returns the named guest.
	Show(ctx context.Context, name string) (VM, error)
}

// GuestCreator creates guests.
type GuestCreator interface {
	// Create creates a guest. force skips the checks of failover capacity, disk space and MAC
	// addresses.
	Create(ctx context.Context, spec specs.Spec, force bool) (VM, error)
	// Preview validates a patch for an existing guest, or the spec of a new one. It changes nothing, and does
	// not check capacity, or whether the pools, devices and guests that the spec names exist.
	Preview(ctx context.Context, guestName string, spec []byte) (SpecPreview, error)
}

// GuestEditor changes guests, including running ones.
type GuestEditor interface {
	// Change applies a partial spec, in YAML or JSON, to a guest. force skips the same checks as in
	// Create.
	Change(ctx context.Context, name string, change []byte, force bool) (VM, error)
	// Rename renames a guest, which may be running.
	Rename(ctx context.Context, guestName, newName string) (VM, error)
	// AddNIC attaches a NIC to a guest.
	AddNIC(ctx context.Context, name string, n specs.NIC, force bool) (VM, error)
	// RemoveNIC removes a NIC, identified by its MAC address or its position in the spec.
	RemoveNIC(ctx context.Context, name, nic string) (VM, error)
	// Tune adapts an imported Linux guest to QEMU, by running a script in it through the QEMU
	// guest agent. If dryRun is true, it only reports the changes that it would make.
	Tune(ctx context.Context, name string, dryRun bool) (GuestTuningResult, error)
}

// PendingChangeManager stores the changes that a running guest cannot take, and makes them at its next start. What the
// guest can take is changed at once.
type PendingChangeManager interface {
	ChangeOrDefer(ctx context.Context, guestName string, specPatch []byte, force bool) (VM, error)
	AddDiskOrDefer(ctx context.Context, guestName string, d specs.Disk, force bool) (VM, error)
	AddNICOrDefer(ctx context.Context, guestName string, n specs.NIC, force bool) (VM, error)
	DiscardPending(ctx context.Context, guestName string) (VM, error)
	// Act starts, stops, kills, resets, pauses or unpauses a guest. A start makes the pending changes first.
	Act(ctx context.Context, name string, verb LifecycleOperation, option LifecycleOptions) (VM, error)
}

// PowerController gives access to the consoles of guests, and fails guests over by hand.
type PowerController interface {
	// Console connects to the guest's serial console or, if screen is set, to its VNC server.
	Console(ctx context.Context, name string, screen bool) (io.ReadWriteCloser, error)
	// SerialLog returns the path of the guest's serial log on this node.
	SerialLog(ctx context.Context, name string) (path string, err error)
	// PromoteWithHostsOff fails a guest over to this node by hand. confirmPeerOff is the user's confirmation that the
	// owner's host is powered off, and off names further nodes that are.
	PromoteWithHostsOff(ctx context.Context, guestName string, confirmPeerOff bool, off []string) (VM, error)
	// PromoteAcceptingLoss is like PromoteWithHostsOff, but also promotes a damaged replica.
	PromoteAcceptingLoss(ctx context.Context, guestName string, confirmPeerOff bool, off []string) (VM, error)
}

// GuestRegistrar adds guests whose files are on this node to its database.
type GuestRegistrar interface {
	// Unregistered lists the guests whose files are on this node but which are missing from its
	// database.
	Unregistered(ctx context.Context) ([]UnregisteredGuest, error)
	// Register adds a guest whose files are on this node to the node's database, as a stopped
	// guest. guest is a UUID or a name.
	Register(ctx context.Context, guest string, option RegisterOptions) (VM, error)
}

// DiskEditor adds, removes and enlarges the disks of guests, including running ones.
type DiskEditor interface {
	// AddDisk attaches a disk to a guest.
	AddDisk(ctx context.Context, name string, d specs.Disk, force bool) (VM, error)
	// RemoveDisk detaches a disk. The disk's file is deleted only if deleteFile is set.
	RemoveDisk(ctx context.Context, name, disk string, deleteFile bool) (VM, error)
	// ResizeDisk enlarges a guest's disk. size is either the new size, such as "20G", or an
	// increment, such as "+5G". force skips the free space check.
	ResizeDisk(ctx context.Context, name, disk, size string, force bool) (VM, error)
}

// DivergedDiskManager manages the copies of a guest's disks that its former owners set aside after failovers.
type DivergedDiskManager interface {
	// ExportKept writes the disks that this node set aside after a failover of the named guest to
	// image files.
	ExportKept(ctx context.Context, name string, options DivergedExportOptions, onProgress func(DivergedExportProgress)) (DivergedExportProgress, error)
	// RemoveKept deletes diverged disks, the copy of a guest's disks that its former owner set
	// aside after a failover. epoch, the counter of ownership changes, selects the copy. RemoveKept
	// acts on all nodes, or only on this node if localOnly is true.
	RemoveKept(ctx context.Context, name string, epoch uint64, localOnly bool) error
}

// PoolManager manages storage pools.
type PoolManager interface {
	// ListPools lists the pools of all nodes.
	ListPools(ctx context.Context) ([]Pool, error)
	// AddPool maps a pool on this node.
	AddPool(ctx context.Context, options PoolOptions) (Pool, error)
	// DetachPool stops this node's use of a pool until it is added again.
	DetachPool(ctx context.Context, name string) (Pool, error)
	// RemovePool removes this node's mapping of a pool that holds no disk.
	RemovePool(ctx context.Context, name string) error
}

// HostDeviceManager manages device mappings. With localOnly, a method checks only this node's hardware.
type HostDeviceManager interface {
	// ListDevices lists the mappings and whether their hardware is present.
	ListDevices(ctx context.Context, localOnly bool) ([]HostDevice, error)
	// ScanDevices lists the hardware that is plugged in.
	ScanDevices(ctx context.Context, localOnly bool) (DeviceScan, error)
	// AddDevice adds or changes a mapping.
	AddDevice(ctx context.Context, options HostDeviceOptions, localOnly bool) (HostDevice, error)
	// RemoveDevice removes a name that no guest uses.
	RemoveDevice(ctx context.Context, name string) error
}

// ImageCacheManager manages this node's image cache.
type ImageCacheManager interface {
	// FetchImage downloads an image, unless the image is already cached.
	FetchImage(ctx context.Context, options ImageOptions, onProgress func(ImageDownloadProgress)) (ImageDownloadProgress, error)
	// ListImages lists the cached images.
	ListImages(ctx context.Context) ([]Image, error)
	// RemoveImage deletes an image, identified by its name or URL.
	RemoveImage(ctx context.Context, name string) error
	// UploadImage stores a disk image, ISO image or export file. size is -1 if it is unknown.
	UploadImage(ctx context.Context, upload ImageUpload, content io.Reader) (Image, error)
}

// ImageLibrary finds images on all nodes of the cluster.
type ImageLibrary interface {
	// AllImages lists the images of the nodes that answer.
	AllImages(ctx context.Context) ([]Image, error)
	// FindImage returns the newest image of that name, preferably on this node.
	FindImage(ctx context.Context, name string) (Image, error)
	// CopyImage copies another node's image to this one, and returns its path here. guest, which may be empty, names
	// the existing guest that will use it. Its setting counts like allowUnencrypted.
	CopyImage(ctx context.Context, image Image, guest string, allowUnencrypted bool) (path string, err error)
}

// ClusterManager manages the cluster's members and their keys.
type ClusterManager interface {
	// Init creates a cluster with this node as its first member.
	Init(ctx context.Context, name string) (Cluster, error)
	// NewToken creates a token with which another node can join.
	NewToken(ctx context.Context) (JoinToken, error)
	// Join adds this node to the cluster of the node at addr.
	Join(ctx context.Context, addr, token string, allowUnencrypted bool) (Cluster, error)
	// Leave removes this node from its cluster.
	Leave(ctx context.Context) error
	// LeaveWarnings says what Leave would do with the cluster's settings.
	LeaveWarnings() ([]string, error)
	Grow(ctx context.Context, options GrowOptions) (Cluster, error)
	Shrink(ctx context.Context) (Cluster, error)
	Rebuild(ctx context.Context, options RebuildOptions) (Cluster, error)
	// RemoveNode expels a node. confirmOff is needed if the node is unreachable.
	RemoveNode(ctx context.Context, node string, confirmOff bool) (Cluster, error)
	SetOptions(ctx context.Context, options ClusterOptions) (Cluster, error)
	// Revoke shuts out the host of a node.
	Revoke(ctx context.Context, options RevokeOptions) (Cluster, error)
	RotateKeys(ctx context.Context) (Cluster, error)
}

// TiebreakerManager configures quorum: the lease duration, and the witness, fencing device or preferred node.
type TiebreakerManager interface {
	// AddWitness enrolls the cluster with the witness at addr.
	AddWitness(ctx context.Context, addr, token string) (Witness, error)
	// RemoveWitness removes the witness from the cluster.
	RemoveWitness(ctx context.Context) error
	// SetMode changes the tiebreaker.
	SetMode(ctx context.Context, change ModeChange) (Cluster, error)
	// SetLease changes the lease duration.
	SetLease(ctx context.Context, change LeaseChange) (Cluster, error)
	// CheckFence queries the peer's power state through this node's fencing device.
	CheckFence(ctx context.Context) (FenceCheck, error)
}

// MaintenanceManager takes this node or the whole cluster out of service.
type MaintenanceManager interface {
	// Maintenance drains the node or, if on is false, returns it to service.
	Maintenance(ctx context.Context, on bool) (MaintenanceResult, error)
	// DrainWithReplicas turns maintenance on, and also waits until the replicas on this node have moved to others.
	DrainWithReplicas(ctx context.Context) (MaintenanceResult, error)
	// DrainProgress returns the progress of moving all guests off this node for maintenance or shutdown.
	DrainProgress(ctx context.Context) (DrainProgress, error)
	// Shutdown drains the node and then stops its agent.
	Shutdown(ctx context.Context) (NodeShutdownResult, error)
	// ShutDownCluster takes all nodes through the steps of a shutdown.
	ShutDownCluster(context.Context, ClusterShutdownOptions) (ClusterShutdownResult, error)
	// TakeShutdownStep does this node's part of one step.
	TakeShutdownStep(context.Context, ShutdownStepRequest) (ShutDownNode, error)
}

// Upgrader upgrades the hosts of a site, one at a time.
type Upgrader interface {
	Status(ctx context.Context) (Upgrade, error)
	// HostStatus asks no other node. With check, it also finds out whether the host is unfit.
	HostStatus(ctx context.Context, check bool) (HostUpgrade, error)
	Receive(ctx context.Context, content io.Reader) (UpgradePackage, error)
	Start(ctx context.Context, options UpgradeOptions) (Upgrade, error)
	Pause(ctx context.Context, options UpgradePause) (Upgrade, error)
	Resume(ctx context.Context) (Upgrade, error)
}

// AccessManager controls network access: the web console's listener, the accounts and single sign-on.
type AccessManager interface {
	// Enable starts the web console and returns a new login link.
	Enable(ctx context.Context, options ConsoleOptions) (ConsoleLink, error)
	// Disable stops the web console and ends all sessions.
	Disable(ctx context.Context) error
	// ConsoleSettings returns how this node is to serve the web console.
	ConsoleSettings() (ConsoleSettings, error)
	// Accounts lists the users and tokens.
	Accounts() ([]Account, error)
	// SetAccount creates an account, or replaces the account with the same name.
	SetAccount(a Account) (Account, error)
	// RemoveAccount removes the named user or token. changedBy is as in Account.
	RemoveAccount(a Account) error
	// SSO returns the settings without the client secret.
	SSO() (SSO, error)
	// SetSSO replaces the settings. A change ends the sessions that began under the previous ones.
	SetSSO(ctx context.Context, settings SSO) (SSO, error)
	// DisableSSO removes the settings, and ends their sessions.
	DisableSSO() error
}

// StatusReporter reports and explains the state of the cluster and its guests.
type StatusReporter interface {
	// Overview returns the status of the node, the cluster and the guests, with the health, alarms and incidents of the site.
	Overview(ctx context.Context) (Status, error)
	// Failovers returns the failovers to the reachable nodes, newest first.
	Failovers(ctx context.Context, since time.Time) ([]Failover, error)
	// HA returns each guest's owner and lease, as this node sees them.
	HA(ctx context.Context) (HAStatus, error)
	// Why explains why a guest does or does not run on this node.
	Why(ctx context.Context, name string) (FailoverExplanation, error)
	// Events yields the events that match filter. If filter.Follow is set, it continues with new
	// events until ctx is done.
	Events(ctx context.Context, filter EventFilter) iter.Seq2[Event, error]
	// Standing returns the active alarms of this node and of the reachable other nodes. If localOnly is
	// true, it does not ask them.
	Standing(ctx context.Context, localOnly bool) []NodeAlarms
	// Without predicts what happens to each guest if the node or witness named failedMember fails.
	// FAILURE:NODE, such as "disk:a", names a component of a node instead.
	Without(ctx context.Context, failedMember string) ([]FailoverPrediction, error)
	// LoginStatus probes a guest without sending it any input.
	LoginStatus(ctx context.Context, guestName string) (LoginStatus, error)
	// StoredJobs lists the operations that have outlasted their requests: those of this node and, with ofUnreachable,
	// those of guests whose owner does not answer.
	StoredJobs(ofUnreachable bool) []Job
	// AbandonJob drops a stored job at whatever step it is, and reports whether this node has it.
	AbandonJob(id string) (found bool, _ error)
}

// UsageReporter returns the resource counters of nodes and their guests.
type UsageReporter interface {
	// Usage returns the counters of this node.
	Usage(ctx context.Context) (NodeUsage, error)
	// PeerUsage returns the counters that the other node of a cluster of two reports.
	PeerUsage(ctx context.Context) (NodeUsage, error)
	// OthersUsage returns the counters of all other nodes that answer.
	OthersUsage(ctx context.Context) []NodeUsage
}

// SupportReporter collects diagnostics.
type SupportReporter interface {
	// SupportReport returns this node's diagnostics. A part that fails holds its error.
	SupportReport(ctx context.Context) SupportReport
	// ExamineHost runs the checks of `vmctl doctor`.
	ExamineHost(ctx context.Context) []Finding
	// ExamineCluster runs the checks of `vmctl doctor` that concern the host's place in its cluster.
	ExamineCluster(ctx context.Context) ([]Finding, error)
	// Bridges returns the host's bridges, except for those of private networks.
	Bridges() ([]string, error)
}

// Selftester tests this host with a temporary guest.
type Selftester interface {
	Selftest(ctx context.Context, onProgress func(SelftestReport)) (SelftestReport, error)
	// LastSelftest returns the last complete report, which has no checks if there is none.
	LastSelftest(ctx context.Context) (SelftestReport, error)
}

// Balancer balances guests across the hosts, and the connections to a virtual IP address across its backends.
type Balancer interface {
	// Balance returns which guest, if any, should migrate to even out the hosts' load.
	Balance(ctx context.Context) (BalanceRecommendation, error)
	// SetAuto turns automatic balancing on or off.
	SetAuto(ctx context.Context, on bool) (BalanceRecommendation, error)
	// Services lists the load-balanced virtual IP addresses. If localOnly is true, it returns this
	// node's view without asking the other nodes.
	Services(ctx context.Context, localOnly bool) ([]LoadBalancedService, error)
	// SetService adds a service, or replaces the service with the same name.
	SetService(ctx context.Context, s LoadBalancedService) (LoadBalancedService, error)
	// RemoveService removes the named service.
	RemoveService(ctx context.Context, name string) error
}

// Snapshotter takes, lists, verifies and removes snapshots.
type Snapshotter interface {
	// TakeSnapshot takes a snapshot of a guest.
	TakeSnapshot(ctx context.Context, vm string, options SnapshotOptions, onProgress func(SnapshotProgress)) (SnapshotProgress, error)
	// Snapshots lists the snapshots of a guest, or of all guests if vm is empty.
	Snapshots(ctx context.Context, vm string) ([]Snapshot, error)
	// ShowSnapshot returns the named snapshot, including its spec.
	ShowSnapshot(ctx context.Context, vm, name string) (Snapshot, error)
	// RemoveSnapshot removes the named snapshot.
	RemoveSnapshot(ctx context.Context, vm, name string) error
	// VerifySnapshots reads and checks all data of a snapshot, or of all the guest's snapshots if
	// name is empty.
	VerifySnapshots(ctx context.Context, vm, name string, onProgress func(SnapshotProgress)) (SnapshotProgress, error)
}

// GuestCloner creates guests from other guests and from snapshots.
type GuestCloner interface {
	// CloneGuest creates a guest with a copy of another guest's current disks.
	CloneGuest(ctx context.Context, guestName string, options CloneOptions, onProgress func(SnapshotProgress)) (SnapshotProgress, error)
	// CloneSnapshot creates a new guest from the named snapshot.
	CloneSnapshot(ctx context.Context, vm, name string, options CloneOptions, onProgress func(SnapshotProgress)) (SnapshotProgress, error)
}

// BackupTargetManager manages backup targets, and lists their backups.
type BackupTargetManager interface {
	// AddPlace adds a backup target to all nodes.
	AddPlace(ctx context.Context, options BackupTargetOptions) (BackupTarget, error)
	// Places lists the backup targets.
	Places(ctx context.Context) ([]BackupTarget, error)
	// RemovePlace removes a target from all nodes. The data on the target is not deleted.
	RemovePlace(ctx context.Context, name string) error
	// CheckPlaceIsAt refuses a target that has another URL than the caller has seen.
	CheckPlaceIsAt(name, url string) error
	// PlanBackups sets the backup schedule and retention policy for a target.
	PlanBackups(ctx context.Context, place string, plan BackupPlan) (BackupPlan, error)
	// Rekey makes options.Key the only key of the repository that is at the target now. No data is encrypted again.
	Rekey(ctx context.Context, targetName string, options RekeyOptions) (RekeyedTarget, error)
	// Backups lists the backups of a guest, or of all guests if vm is empty.
	Backups(ctx context.Context, vm string) (BackupList, error)
}

// BackupRunner makes backups.
type BackupRunner interface {
	// Backup backs up a guest to a target.
	Backup(ctx context.Context, vm string, options BackupOptions, onProgress func(BackupProgress)) (BackupProgress, error)
	// KeepReplica backs up a guest that runs on another node from this node's replica of it. The owner
	// makes this call.
	KeepReplica(ctx context.Context, vm string, options ReplicaBackupOptions, onProgress func(ReplicaBackupProgress)) (ReplicaBackupProgress, error)
}

// BackupMaintainer checks and removes backups.
type BackupMaintainer interface {
	// RemoveBackup removes a backup and returns its description.
	RemoveBackup(ctx context.Context, vm, id string, options BackupRemoveOptions) (Backup, error)
	// CheckPlace checks the integrity of the backups on a target.
	CheckPlace(ctx context.Context, place string, options BackupCheckOptions, onProgress func(BackupProgress)) (BackupProgress, error)
	// PrunePlace removes expired backups and unreferenced data from a target.
	PrunePlace(ctx context.Context, place string, options BackupPruneOptions, onProgress func(BackupProgress)) (BackupProgress, error)
}

// DisasterRecovery replicates guests to another site. Where a call takes a site beside a guest, the site may be empty.
type DisasterRecovery interface {
	Status(ctx context.Context) (DRStatus, error)
	Accept(ctx context.Context, source string, options DRAcceptOptions) (DRSource, error)
	Seed(ctx context.Context, source string, options DRSeedOptions, onProgress func(DRProgress)) (DRProgress, error)
	AddSite(ctx context.Context, site string, options DRSiteOptions) (DRSite, error)
	// RemoveSite removes a site or a source. It deletes no point.
	RemoveSite(ctx context.Context, site string) error
	Enable(ctx context.Context, guest string, options DREnableOptions) (DRGuest, error)
	Disable(ctx context.Context, guest, site string, options DRDisableOptions) error
	Points(ctx context.Context, guest, site string) ([]DRPoint, error)
	RemovePoints(ctx context.Context, guest, site string, options DRRemovePointsOptions) (DRRemovedPoints, error)
	Test(ctx context.Context, guest, site string, options DRTestOptions, onProgress func(DRProgress)) (DRProgress, error)
	Promote(ctx context.Context, guest, site string, options DRPromoteOptions, onProgress func(DRProgress)) (DRProgress, error)
	Move(ctx context.Context, guest, site string, options DRMoveOptions, onProgress func(DRProgress)) (DRProgress, error)
	// ConfirmNotPromoted lets the guest's next start pass if the other site does not answer.
	ConfirmNotPromoted(ctx context.Context, guest string) error
	// ServeSession speaks to a source until either side hangs up.
	ServeSession(ctx context.Context, source string, purpose DRPurpose, guestUUID string, conn io.ReadWriteCloser)
	// NodeFor returns the node that is responsible for a guest, or the one that has its points.
	NodeFor(guest, site string, needsPoints bool) string
}
