package api

import (
	"context"
	"fmt"
	"log/slog"
	"reflect"
	"time"

	"vmctl/vm/specs"
)

// Backend holds what the API server calls: one dependency for each service, and all are required. A service of which
// the handlers call one method is that function.
type Backend struct {
	Node   string // name of this node
	Log    *slog.Logger
	Jobs   *JobList
	Router Router
	// Adopted is closed once the agent has reattached to the guests that were already running when
	// it started. Requests that change state wait for that, because they would otherwise treat
	// those guests as stopped.
	Adopted <-chan struct{}

	// Guests
	Viewer    GuestViewer
	Creator   GuestCreator
	Editor    GuestEditor
	Pending   PendingChangeManager
	Power     PowerController
	Registrar GuestRegistrar
	// PlaceGuest chooses the owner of a new guest, and changes nothing. The spec may have URLs in place of images.
	PlaceGuest func(context.Context, specs.Spec) (GuestPlacement, error)
	// CreateAndStart creates and starts a guest in one operation.
	CreateAndStart func(ctx context.Context, spec specs.Spec, force bool) (VM, error)
	// RemoveGuest deletes a guest, its disks and its replica. With force it kills a running guest, and needs no partner.
	RemoveGuest func(ctx context.Context, guest string, force bool) (GuestRemovalResult, error)
	// Exec runs a program through the guest agent, and waits for its end. A program that fails is no error.
	Exec func(ctx context.Context, guest string, options ExecOptions) (ExecResult, error)
	// Drill stops renewing one guest's lease, until its partner has taken it over.
	Drill   func(ctx context.Context, guest string, options DrillOptions) (Drill, error)
	Migrate GuestOperation[MigrationOptions, Migration]
	// MeasureFT buffers a guest's network output for a limited time, as level ft does, and measures the overhead.
	MeasureFT GuestOperation[OutputBufferingMeasureOptions, OutputBufferingMeasurement]

	// Storage and devices
	Disks       DiskEditor
	Diverged    DivergedDiskManager
	Pools       PoolManager
	HostDevices HostDeviceManager
	Images      ImageCacheManager
	Library     ImageLibrary
	MoveDisk    func(ctx context.Context, guest, disk string, options DiskMoveOptions, onProgress func(DiskMove)) (DiskMove, error)
	// VerifyReplica compares a guest's replica with the owner's disks, and repairs any differences.
	VerifyReplica func(ctx context.Context, guest string, onProgress func(ReplicaVerification)) (ReplicaVerification, error)

	// The cluster and this node
	Membership      ClusterManager
	Tiebreaker      TiebreakerManager
	Drainer         MaintenanceManager
	Upgrader        Upgrader
	Access          AccessManager
	DescribeCluster func(context.Context) (Cluster, error)
	// ResolveConflict chooses between concurrent changes of a setting.
	ResolveConflict func(context.Context, Resolution) (ResolvedSetting, error)
	// WithPeerListener runs enter, which creates or joins a cluster, once the node listens for other nodes. listen is
	// the address that the user has asked for, or "".
	WithPeerListener func(listen string, enter func() error) error

	// Monitoring
	Status     StatusReporter
	History    HistoryReporter
	Usage      UsageReporter
	Support    SupportReporter
	Selftester Selftester
	Balancer   Balancer
	Monitoring MonitoringManager
	// LoadHistory returns the load of all nodes since a time, as that number of points.
	LoadHistory func(ctx context.Context, since time.Time, points int) (LoadHistory, error)
	// TestNotifications sends a test notification to every configured target.
	TestNotifications func(context.Context) ([]NotifyTest, error)

	// Snapshots, backups and other sites
	Snapshotter     Snapshotter
	Cloner          GuestCloner
	Targets         BackupTargetManager
	Runner          BackupRunner
	Maintainer      BackupMaintainer
	DR              DisasterRecovery
	RestoreSnapshot func(ctx context.Context, guest, snapshot string, options RestoreOptions, onProgress func(SnapshotProgress)) (SnapshotProgress, error)
	// RestoreBackup restores a guest or, if options.As is set, creates a new guest from its backup.
	RestoreBackup GuestOperation[BackupRestoreOptions, BackupProgress]
	// TestBackup starts a guest from the backup on this node, without a network, and then removes that guest.
	TestBackup GuestOperation[BackupTestOptions, BackupProgress]
	// FinishRestore returns when all disks of an instant restore are local, or at a loss that the options do not accept.
	FinishRestore GuestOperation[FinishRestoreOptions, BackupProgress]
	ExportGuest   GuestOperation[ExportOptions, ImportExportProgress]
	ImportGuest   func(ctx context.Context, options ImportOptions, onProgress func(ImportExportProgress)) (ImportExportProgress, error)
	// AttachDisk gives a guest a disk of a snapshot, a backup or a recovery point.
	AttachDisk func(ctx context.Context, guest string, options AttachOptions) (VM, error)
}

// GuestOperation is a long operation on a guest. Its result has the type of its progress.
type GuestOperation[Options, Progress any] func(ctx context.Context, guest string, options Options, onProgress func(Progress)) (Progress, error)

// Check fails if a dependency is missing, so that the agent does not start with a route that it cannot serve.
func (b *Backend) Check() error {
	for field, value := range reflect.ValueOf(b).Elem().Fields() {
		if value.IsZero() {
			return fmt.Errorf("serve the API: its dependency %s is missing, which is a bug in the agent", field.Name)
		}
	}
	return nil
}
