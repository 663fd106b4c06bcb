package api

// The type names of release 0.2.0 keep working as aliases.
type (
	// Deprecated: Use AlarmLister.
	Alarmer = AlarmLister
	// Deprecated: Use PostCopyProgress.
	Arriving = PostCopyProgress
	// Deprecated: Use BackupRetention.
	BackupKeep = BackupRetention
	// Deprecated: Use BackupManager.
	BackupKeeper = BackupManager
	// Deprecated: Use BackupTarget.
	BackupPlace = BackupTarget
	// Deprecated: Use BackupTargetOptions.
	BackupPlaceOptions = BackupTargetOptions
	// Deprecated: Use BackupPruneResult.
	BackupPruned = BackupPruneResult
	// Deprecated: Use RestoreTestResult.
	BackupTrial = RestoreTestResult
	// Deprecated: Use BackupProgress.
	BackupWork = BackupProgress
	// Deprecated: Use BalanceRecommendation.
	Balance = BalanceRecommendation
	// Deprecated: Use BalanceHostUtilization.
	BalanceHost = BalanceHostUtilization
	// Deprecated: Use NICUsage.
	CardUsage = NICUsage
	// Deprecated: Use ClusterManager.
	Clusters = ClusterManager
	// Deprecated: Use DrainProgress.
	Emptying = DrainProgress
	// Deprecated: Use ImportExportProgress.
	ExportWork = ImportExportProgress
	// Deprecated: Use ReplicaFallbackState.
	Fallback = ReplicaFallbackState
	// Deprecated: Use InstantRestoreProgress.
	Filling = InstantRestoreProgress
	// Deprecated: Use DeviceManager.
	Fitter = DeviceManager
	// Deprecated: Use DeviceClient.
	Fitting = DeviceClient
	// Deprecated: Use FailoverPredictor.
	Forecaster = FailoverPredictor
	// Deprecated: Use AccessClient.
	Gate = AccessClient
	// Deprecated: Use AccessManager.
	Gatekeeper = AccessManager
	// Deprecated: Use CheckpointOverhead.
	HeldCost = CheckpointOverhead
	// Deprecated: Use OutputBufferingMeasureOptions.
	HeldOptions = OutputBufferingMeasureOptions
	// Deprecated: Use NICThroughput.
	HeldTraffic = NICThroughput
	// Deprecated: Use OutputBufferingMeasurement.
	HeldTrial = OutputBufferingMeasurement
	// Deprecated: Use LoadHistoryReader.
	Historian = LoadHistoryReader
	// Deprecated: Use OutputBufferingMeasurer.
	Holder = OutputBufferingMeasurer
	// Deprecated: Use MaintenanceManager.
	Hosts = MaintenanceManager
	// Deprecated: Use ImageCacheManager.
	ImageKeeper = ImageCacheManager
	// Deprecated: Use ImageDownloadProgress.
	ImageWork = ImageDownloadProgress
	// Deprecated: Use DivergedDisks.
	Kept = DivergedDisks
	// Deprecated: Use DivergedExportProgress.
	KeptExport = DivergedExportProgress
	// Deprecated: Use DivergedExportOptions.
	KeptExportOptions = DivergedExportOptions
	// Deprecated: Use DivergedDiskExporter.
	KeptExporter = DivergedDiskExporter
	// Deprecated: Use RequestQueues.
	Lanes = RequestQueues
	// Deprecated: Use LoadClient.
	Loads = LoadClient
	// Deprecated: Use GuestManager.
	Machines = GuestManager
	// Deprecated: Use MaintenanceResult.
	Maintenance = MaintenanceResult
	// Deprecated: Use UsageReporter.
	Measurer = UsageReporter
	// Deprecated: Use StatusReporter.
	Observer = StatusReporter
	// Deprecated: Use LifecycleController.
	Operator = LifecycleController
	// Deprecated: Use LifecycleOptions.
	Option = LifecycleOptions
	// Deprecated: Use FailoverPrediction.
	Outlook = FailoverPrediction
	// Deprecated: Use OutputBufferingStats.
	Output = OutputBufferingStats
	// Deprecated: Use ManualFailoverAdvice.
	Promotion = ManualFailoverAdvice
	// Deprecated: Use RecoveryStatus.
	Recovery = RecoveryStatus
	// Deprecated: Use GuestRegistrar.
	Registrar = GuestRegistrar
	// Deprecated: Use RegisterOptions.
	Registration = RegisterOptions
	// Deprecated: Use GuestRemovalResult.
	Removal = GuestRemovalResult
	// Deprecated: Use RemovedGuestFile.
	RemovalFile = RemovedGuestFile
	// Deprecated: Use GuestRemover.
	Remover = GuestRemover
	// Deprecated: Use ReplicaBackupOptions.
	ReplicaOptions = ReplicaBackupOptions
	// Deprecated: Use ReplicaBackupProgress.
	ReplicaWork = ReplicaBackupProgress
	// Deprecated: Use DiskResizer.
	Resizer = DiskResizer
	// Deprecated: Use AccountRole.
	Role = AccountRole
	// Deprecated: Use GuestRequestRouter.
	Router = GuestRequestRouter
	// Deprecated: Use LoadBalancedService.
	Service = LoadBalancedService
	// Deprecated: Use NodeShutdownResult.
	Shutdown = NodeShutdownResult
	// Deprecated: Use SnapshotProgress.
	SnapshotWork = SnapshotProgress
	// Deprecated: Use UnmigratedGuest.
	Stay = UnmigratedGuest
	// Deprecated: Use OnOffRequest.
	Switch = OnOffRequest
	// Deprecated: Use TiebreakerManager.
	Thirds = TiebreakerManager
	// Deprecated: Use JoinToken.
	Token = JoinToken
	// Deprecated: Use QEMUCompatCheck.
	Trial = QEMUCompatCheck
	// Deprecated: Use GuestTuningResult.
	Tuned = GuestTuningResult
	// Deprecated: Use UnregisteredGuest.
	Unregistered = UnregisteredGuest
	// Deprecated: Use LifecycleOperation.
	Verb = LifecycleOperation
	// Deprecated: Use ReplicaVerification.
	Verification = ReplicaVerification
	// Deprecated: Use ReplicaVerifier.
	Verifier = ReplicaVerifier
	// Deprecated: Use FailoverExplanation.
	Why = FailoverExplanation
	// Deprecated: Use WitnessManager.
	Witnesses = WitnessManager
)

// releasedSchemaNames maps each renamed struct type to its name in the OpenAPI document.
var releasedSchemaNames = map[string]string{
	"PostCopyProgress":              "Arriving",
	"BackupTarget":                  "BackupPlace",
	"BackupTargetOptions":           "BackupPlaceOptions",
	"BackupPruneResult":             "BackupPruned",
	"RestoreTestResult":             "BackupTrial",
	"BackupProgress":                "BackupWork",
	"BalanceRecommendation":         "Balance",
	"BalanceHostUtilization":        "BalanceHost",
	"NICUsage":                      "CardUsage",
	"DrainProgress":                 "Emptying",
	"ImportExportProgress":          "ExportWork",
	"ReplicaFallbackState":          "Fallback",
	"InstantRestoreProgress":        "Filling",
	"CheckpointOverhead":            "HeldCost",
	"OutputBufferingMeasureOptions": "HeldOptions",
	"NICThroughput":                 "HeldTraffic",
	"OutputBufferingMeasurement":    "HeldTrial",
	"ImageDownloadProgress":         "ImageWork",
	"DivergedDisks":                 "Kept",
	"DivergedExportProgress":        "KeptExport",
	"DivergedExportOptions":         "KeptExportOptions",
	"MaintenanceResult":             "Maintenance",
	"FailoverPrediction":            "Outlook",
	"OutputBufferingStats":          "Output",
	"ManualFailoverAdvice":          "Promotion",
	"RecoveryStatus":                "Recovery",
	"RegisterOptions":               "Registration",
	"ReplicaBackupOptions":          "ReplicaOptions",
	"ReplicaBackupProgress":         "ReplicaWork",
	"LoadBalancedService":           "Service",
	"NodeShutdownResult":            "Shutdown",
	"SnapshotProgress":              "SnapshotWork",
	"UnmigratedGuest":               "Stay",
	"OnOffRequest":                  "Switch",
	"JoinToken":                     "Token",
	"GuestTuningResult":             "Tuned",
	"UnregisteredGuest":             "Unregistered",
	"FailoverExplanation":           "Why",
}
