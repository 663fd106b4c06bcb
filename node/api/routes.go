package api

import (
	"reflect"
	"slices"
	"strings"

	"vmctl/vm/specs"
)

// Route is an entry of the API's route table.
type Route struct {
	Pattern string      // method and path, in the syntax of http.ServeMux
	Role    AccountRole // role that a client of the HTTPS API needs

	summary string
	query   string // space-separated parameter names; a trailing "?" marks a boolean
	endpoint
}

// Routes returns the route table. The agent's server, the role checks of the HTTPS API, the audit
// trail and the OpenAPI document are all built from it, so a new route needs only an entry here and
// a handler.
func Routes() []Route {
	return slices.Concat([]Route{
		// Status and high availability
		{"GET /v1/status", Look, "show the protection status", "", returnsJSON((*Backend).showStatus)},
		{"GET /v1/alarms", Look, "list the active alarms of all nodes", "", returnsJSON((*Backend).listAlarms)},
		{"GET /v1/events", Look, "list events, or stream them with follow", "vm since after limit follow? peer? failovers? audit?",
			streams[Event](jsonLines, (*Backend).events)},
		{"GET /v1/ha", Look, "show the lease state of all guests", "", returnsJSON((*Backend).showHA)},
		{"GET /v1/ha/{vm}", Look, "explain the placement of a guest", "", returnsJSON((*Backend).explainPlacement)},
		{"POST /v1/ha/{vm}/promote", Administer, "fail a guest over to this node manually", "", exchangesJSON((*Backend).promote)},
		{"GET /v1/what-if", Look, "predict what happens to the guests if a node or the witness fails", "lost", returnsJSON((*Backend).predictFailure)},
		{"POST /v1/ha/{vm}/drill", Administer, "rehearse a failover", "", onOwner(exchangesJSON((*Backend).drill))},
		{"GET /v1/failovers", Look, "list failovers and drills, newest first", "since", returnsJSON((*Backend).listFailovers)},
		{"GET /v1/report", Look, "show each guest's availability in the past", "since until slices", returnsJSON((*Backend).showReport)},
		{"GET /v1/monitoring", Administer, "show the site's notification targets and thresholds", "", returnsJSON((*Backend).showMonitoring)},
		{"PUT /v1/monitoring", Administer, "set the notification targets and thresholds that no host's file names", "", exchangesJSON((*Backend).setMonitoring)},

		// Load balancing
		{"GET /v1/balance", Look, "recommend a guest to migrate", "", returnsJSON((*Backend).showBalance)},
		{"PUT /v1/balance/auto", Administer, "turn automatic load balancing on or off", "", exchangesJSON((*Backend).setAutoBalance)},
		{"GET /v1/services", Look, "list services", "", returnsJSON((*Backend).listServices)},
		{"POST /v1/services", Administer, "add or replace a service", "", exchangesJSON((*Backend).setService)},
		{"DELETE /v1/services/{name}", Administer, "remove a service", "", returnsJSON((*Backend).removeService)},

		// This node
		{"POST /v1/node/maintenance", Operate, "start or end maintenance; its start drains this node", "", exchangesJSON((*Backend).setMaintenance)},
		{"POST /v1/node/drain-replicas", Operate, "drain this node of its guests and its replicas", "", returnsJSON((*Backend).drainWithReplicas)},
		{"GET /v1/node/emptying", Look, "show the progress of a drain", "", returnsJSON((*Backend).showDrain)},
		{"POST /v1/node/shutdown", Administer, "drain this node and stop its agent", "", returnsJSON((*Backend).shutDown)},
		{"POST /v1/node/notify-test", Operate, "send a test notification to every target", "", returnsJSON((*Backend).testNotifications)},
		{"GET /v1/node/unregistered", Administer, "list guests that have files on this node but no record", "", returnsJSON((*Backend).listUnregistered)},
		{"POST /v1/node/unregistered/{vm}", Administer, "register a guest from its files", "", exchangesJSON((*Backend).register)},

		// Storage pools
		{"GET /v1/pools", Look, "list the storage pools of all nodes", "", returnsJSON((*Backend).listPools)},
		{"POST /v1/pools", Administer, "add a storage pool; only on this node", "force?", exchangesJSON((*Backend).addPool)},
		{"POST /v1/pools/detach", Administer, "close this node's replicas in a storage pool", "name", returnsJSON((*Backend).detachPool)},
		{"DELETE /v1/pools", Administer, "remove a storage pool; only on this node", "name", returnsJSON((*Backend).removePool)},

		// Cluster membership and quorum
		{"GET /v1/cluster", Look, "show the cluster", "", returnsJSON((*Backend).showCluster)},
		{"DELETE /v1/cluster", Administer, "leave the cluster", "", returnsJSON((*Backend).leaveCluster)},
		{"POST /v1/cluster/init", Administer, "create a cluster", "", exchangesJSON((*Backend).initCluster)},
		{"POST /v1/cluster/token", Administer, "create a join token for another node", "", returnsJSON((*Backend).createJoinToken)},
		{"POST /v1/cluster/join", Administer, "join a cluster", "", exchangesJSON((*Backend).joinCluster)},
		{"POST /v1/cluster/grow", Administer, "turn a pair into a cluster that more nodes can join", "", exchangesJSON((*Backend).growCluster)},
		{"POST /v1/cluster/shrink", Administer, "turn a cluster of two nodes into a pair", "", returnsJSON((*Backend).shrinkCluster)},
		{"POST /v1/cluster/shutdown", Administer, "shut all guests down, and stop the agents of all nodes", "", exchangesJSON((*Backend).shutDownCluster)},
		{"POST /v1/cluster/shutdown/step", Administer, "do this node's part of a shutdown (internal, between nodes)", "",
			exchangesJSON((*Backend).takeShutdownStep)},
		{"POST /v1/cluster/rebuild", Administer, "replace the cluster's etcd", "", exchangesJSON((*Backend).rebuildCluster)},
		{"DELETE /v1/cluster/nodes", Administer, "remove a node from a grown cluster", "name confirm_off?", returnsJSON((*Backend).removeNode)},
		{"POST /v1/cluster/revoke", Administer, "shut out the host of a node", "", exchangesJSON((*Backend).revokeNode)},
		{"POST /v1/cluster/rotate-keys", Administer, "replace the cluster's CA and the keys of all nodes", "", returnsJSON((*Backend).rotateKeys)},
		{"PUT /v1/cluster/options", Administer, "change the settings of a grown cluster", "", exchangesJSON((*Backend).setClusterOptions)},
		{"POST /v1/cluster/resolve", Administer, "choose between concurrent changes of a setting", "", exchangesJSON((*Backend).resolveConflict)},
		{"PUT /v1/cluster/mode", Administer, "choose how a pair decides on failover", "", exchangesJSON((*Backend).setMode)},
		{"PUT /v1/cluster/lease", Administer, "set the lease duration", "", exchangesJSON((*Backend).setLease)},
		{"POST /v1/cluster/fence/check", Operate, "query the partner's power state through the fencing device", "", returnsJSON((*Backend).checkFence)},
		{"POST /v1/witness", Administer, "add a witness", "", exchangesJSON((*Backend).addWitness)},
		{"DELETE /v1/witness", Administer, "remove the witness", "", returnsJSON((*Backend).removeWitness)},

		// Web console and accounts
		{"GET /v1/console", Administer, "show how this node serves the web console", "", returnsJSON((*Backend).showWebConsole)},
		{"PUT /v1/console", Administer, "enable the web console; the response has a login link", "", exchangesJSON((*Backend).enableWebConsole)},
		{"DELETE /v1/console", Administer, "disable the web console", "", returnsJSON((*Backend).disableWebConsole)},
		{"GET /v1/accounts", Administer, "list users and tokens", "", returnsJSON((*Backend).listAccounts)},
		{"POST /v1/accounts", Administer, "save a user or token; it replaces one of the same name", "", exchangesJSON((*Backend).setAccount)},
		{"DELETE /v1/accounts/{name}", Administer, "remove a user or token", "if_revision", returnsJSON((*Backend).removeAccount)},
		{"GET /v1/console/sso", Administer, "show the settings of single sign-on", "", returnsJSON((*Backend).showSSO)},
		{"PUT /v1/console/sso", Administer, "set up single sign-on", "", exchangesJSON((*Backend).setSSO)},
		{"DELETE /v1/console/sso", Administer, "turn single sign-on off", "", returnsJSON((*Backend).disableSSO)},

		// Guests
		{"GET /v1/vms", Look, "list guests", "offset limit", returnsJSON((*Backend).listVMs)},
		{"POST /v1/vms", Administer, "create a guest", "force?", parsing[specs.Spec](returnsJSON((*Backend).createVM))},
		{"GET /v1/vms/{vm}", Look, "show a guest", "", onOwner(returnsJSON((*Backend).showVM))},
		{"PATCH /v1/vms/{vm}", Administer, "change the settings; only the given spec fields change, and lists are replaced entirely", "force?",
			onOwner(parsing[specs.Spec](returnsJSON((*Backend).updateVM)))},
		{"DELETE /v1/vms/{vm}", Administer, "remove a guest with its disks", "force?", onOwner(returnsJSON((*Backend).removeVM))},
		{"POST /v1/vms/{vm}/start", Operate, "start a guest", "force?", onOwner(returnsJSON(lifecycle(Start)))},
		{"POST /v1/vms/{vm}/stop", Operate, "shut a guest down", "timeout", onOwner(returnsJSON(lifecycle(Stop)))},
		{"POST /v1/vms/{vm}/reboot", Operate, "reboot a guest; it is shut down, and starts with its pending changes", "timeout",
			onOwner(returnsJSON(lifecycle(Reboot)))},
		{"POST /v1/vms/{vm}/kill", Operate, "force a guest off", "", onOwner(returnsJSON(lifecycle(Kill)))},
		{"POST /v1/vms/{vm}/reset", Operate, "reset a guest", "", onOwner(returnsJSON(lifecycle(Reset)))},
		{"POST /v1/vms/{vm}/pause", Operate, "pause a guest", "", onOwner(returnsJSON(lifecycle(Pause)))},
		{"POST /v1/vms/{vm}/unpause", Operate, "resume a paused guest", "", onOwner(returnsJSON(lifecycle(Unpause)))},
		{"POST /v1/vms/{vm}/migrate", Operate, "migrate a guest to another node", "", onOwner(reportsProgress((*Backend).migrate))},
		{"POST /v1/vms/{vm}/verify", Operate, "compare a guest with its replica", "", onOwner(reportsProgress((*Backend).verify))},
		{"POST /v1/vms/{vm}/try-ft", Operate, "measure the overhead of fault tolerance for a guest", "", onOwner(reportsProgress((*Backend).measureFT))},
		{"POST /v1/vms/{vm}/console", Operate, "connect to the serial console, with Upgrade: vmctl-console", "",
			onOwner(streams[empty](protocolUpgrade, (*Backend).console))},
		{"POST /v1/vms/{vm}/screen", Operate, "connect to the VNC server, with Upgrade: vmctl-console", "",
			onOwner(streams[empty](protocolUpgrade, (*Backend).console))},
		{"GET /v1/vms/{vm}/logs", Operate, "read the serial log of a guest", "follow? tail", onOwner(streams[empty](octetStream, (*Backend).logs))},
		{"POST /v1/vms/{vm}/export-kept", Administer, "export diverged disks to image files on this node", "", reportsProgress((*Backend).exportDiverged)},
		{"DELETE /v1/vms/{vm}/kept/{epoch}", Administer, "remove diverged disks", "here?", returnsJSON((*Backend).removeDiverged)},
		{"POST /v1/vms/{vm}/rename", Administer, "rename a guest", "", onOwner(exchangesJSON((*Backend).renameVM))},
		{previewPattern, Administer, "show the outcome of a spec without applying it", "", onOwner(parsing[specs.Spec](returnsJSON((*Backend).previewVM)))},
		{placementPattern, Administer, "choose the node for a new guest", "", parsing[specs.Spec](returnsJSON((*Backend).placeGuest))},
		{"GET /v1/vms/{vm}/login", Operate, "probe whether a guest accepts a login", "", onOwner(returnsJSON((*Backend).showLoginStatus))},
		{"POST /v1/vms/{vm}/exec", Administer, "run a program in a guest through its guest agent", "", onOwner(exchangesJSON((*Backend).exec))},

		// Guest hardware
		{"POST /v1/vms/{vm}/disks", Administer, "add a disk", "force?", onOwner(parsing[specs.Disk](returnsJSON((*Backend).addDisk)))},
		{"DELETE /v1/vms/{vm}/disks/{disk}", Administer, "remove a disk", "delete?", onOwner(returnsJSON((*Backend).removeDisk))},
		{"POST /v1/vms/{vm}/disks/{disk}/resize", Administer, "enlarge a disk", "force?", onOwner(exchangesJSON((*Backend).resizeDisk))},
		{"POST /v1/vms/{vm}/disks/{disk}/move", Administer, "move a disk", "", onOwner(reportsProgress((*Backend).moveDisk))},
		{"POST /v1/vms/{vm}/nics", Administer, "add a NIC", "force?", onOwner(parsing[specs.NIC](returnsJSON((*Backend).addNIC)))},
		{"DELETE /v1/vms/{vm}/nics/{nic}", Administer, "remove a NIC", "", onOwner(returnsJSON((*Backend).removeNIC))},
		{"POST /v1/vms/{vm}/tune", Administer, "tune a guest through its guest agent", "dry_run?", onOwner(returnsJSON((*Backend).tune))},
		{"POST /v1/vms/{vm}/attachments", Administer, "attach a disk of a snapshot, backup or recovery point", "", onOwner(exchangesJSON((*Backend).attachDisk))},

		// Snapshots and clones
		{"GET /v1/snapshots", Look, "list all snapshots", "offset limit", returnsJSON((*Backend).listSnapshots)},
		{"GET /v1/vms/{vm}/snapshots", Look, "list a guest's snapshots", "offset limit", onOwner(returnsJSON((*Backend).listSnapshots))},
		{"POST /v1/vms/{vm}/snapshots", Operate, "take a snapshot", "", onOwner(reportsProgress((*Backend).takeSnapshot))},
		{"GET /v1/vms/{vm}/snapshots/{snapshot}", Look, "show a snapshot", "", onOwner(returnsJSON((*Backend).showSnapshot))},
		{"DELETE /v1/vms/{vm}/snapshots/{snapshot}", Administer, "remove a snapshot", "", onOwner(returnsJSON((*Backend).removeSnapshot))},
		{"POST /v1/vms/{vm}/snapshots/{snapshot}/restore", Operate, "revert a guest to a snapshot", "", onOwner(reportsProgress((*Backend).restoreSnapshot))},
		{"POST /v1/vms/{vm}/snapshots/{snapshot}/clone", Administer, "create a guest from a snapshot", "", onOwner(reportsProgress((*Backend).cloneSnapshot))},
		{"POST /v1/vms/{vm}/verify-snapshots", Operate, "verify the named snapshot, or all snapshots of a guest", "",
			onOwner(reportsProgress((*Backend).verifySnapshots))},
		{"POST /v1/vms/{vm}/clone", Administer, "clone a guest", "", onOwner(reportsProgress((*Backend).cloneVM))},

		// Backups
		{"POST /v1/vms/{vm}/backup", Operate, "back a guest up", "", onOwner(reportsProgress((*Backend).runBackup))},
		{"POST /v1/vms/{vm}/restore-backup", Administer, "restore a guest from a backup", "", onOwner(reportsProgress((*Backend).restoreBackup))},
		{"GET /v1/backup/backups", Look, "list backups", "vm", returnsJSON((*Backend).listBackups)},
		// Cloning a backup is not forwarded to the node that owns the guest, because that node may
		// be gone.
		{"POST /v1/backup/backups/{vm}/clone", Administer, "create a guest from a backup", "", reportsProgress((*Backend).restoreBackup)},
		{"POST /v1/backup/backups/{vm}/test", Operate, "run a restore test", "", reportsProgress((*Backend).testBackup)},
		{"DELETE /v1/backup/backups/{vm}/{backup}", Administer, "remove a backup", "place force?", returnsJSON((*Backend).removeBackup)},
		{"POST /v1/backup/replicas/{vm}", Administer, "back up a replica (internal, between nodes)", "", reportsProgress((*Backend).backUpReplica)},
		{"GET /v1/backup/places", Administer, "list backup targets", "", returnsJSON((*Backend).listTargets)},
		{"POST /v1/backup/places", Administer, "add a backup target", "force?", exchangesJSON((*Backend).addTarget)},
		{"DELETE /v1/backup/places/{place}", Administer, "remove a backup target; its data is not deleted", "if_url", returnsJSON((*Backend).removeTarget)},
		{"PUT /v1/backup/places/{place}/plan", Administer, "change a backup schedule; it includes the retention", "", exchangesJSON((*Backend).planBackups)},
		{"POST /v1/backup/places/{place}/check", Administer, "check the integrity of a backup target", "", reportsProgress((*Backend).checkTarget)},
		{"POST /v1/backup/places/{place}/prune", Administer, "remove old backups", "", reportsProgress((*Backend).pruneTarget)},
		{"POST /v1/vms/{vm}/finish-restore", Administer, "complete an instant restore", "", onOwner(reportsProgress((*Backend).finishRestore))},
		{"POST /v1/backup/places/{place}/rekey", Administer, "change the key of a backup target", "", exchangesJSON((*Backend).rekeyTarget)},

		// Export and import
		// An export is not forwarded to the node that owns the guest, because the user names a file
		// on this node.
		{"POST /v1/vms/{vm}/export", Administer, "export a guest to a file or a block device", "", reportsProgress((*Backend).exportGuest)},
		{"POST /v1/import", Administer, "import a guest from a file or a running machine", "", reportsProgress((*Backend).importGuest)},

		// Images
		{"GET /v1/images", Administer, "list the images of this node, or of all", "all?", returnsJSON((*Backend).listImages)},
		{"POST /v1/images", Administer, "download an image", "", reportsProgress((*Backend).fetchImage)},
		{"DELETE /v1/images", Administer, "remove an image", "name", returnsJSON((*Backend).removeImage)},
		{"PUT " + uploadPath, Administer, "upload an image; the request body is the file", "name if_absent?", returnsJSON((*Backend).uploadImage)},

		// Upgrades
		{"GET /v1/upgrade", Look, "show the latest upgrade plan", "", returnsJSON((*Backend).showUpgrade)},
		{"GET /v1/upgrade/host", Administer, "show this node's part of the upgrade plan", "check?", returnsJSON((*Backend).showHostUpgrade)},
		{"PUT " + packageUploadPath, Administer, "upload a package of vmctl; the request body is the file", "", returnsJSON((*Backend).uploadPackage)},
		{"POST /v1/upgrade", Administer, "start an upgrade of all nodes", "", exchangesJSON((*Backend).startUpgrade)},
		{"POST /v1/upgrade/pause", Administer, "pause or drop the upgrade plan", "", exchangesJSON((*Backend).pauseUpgrade)},
		{"POST /v1/upgrade/resume", Administer, "resume the upgrade plan", "", returnsJSON((*Backend).resumeUpgrade)},

		// Host devices
		{"GET /v1/devices", Look, "list the mappings of host devices", "", returnsJSON((*Backend).listDevices)},
		{"GET /v1/devices/scan", Administer, "list the hardware that is plugged into all nodes", "", returnsJSON((*Backend).scanDevices)},
		{"POST /v1/devices", Administer, "save a host device; it maps a name to hardware", "", exchangesJSON((*Backend).addDevice)},
		{"DELETE /v1/devices", Administer, "remove a host device", "name", returnsJSON((*Backend).removeDevice)},

		// Pending changes
		{"PATCH /v1/vms/{vm}/pending", Administer, "change the settings; now or at the next start", "force?",
			onOwner(parsing[specs.Spec](returnsJSON((*Backend).changeOrDefer)))},
		{"POST /v1/vms/{vm}/pending/disks", Administer, "add a disk; now or at the next start", "force?",
			onOwner(parsing[specs.Disk](returnsJSON((*Backend).addDiskOrDefer)))},
		{"POST /v1/vms/{vm}/pending/nics", Administer, "add a NIC; now or at the next start", "force?",
			onOwner(parsing[specs.NIC](returnsJSON((*Backend).addNICOrDefer)))},
		{"DELETE /v1/vms/{vm}/pending", Administer, "discard pending changes", "", onOwner(returnsJSON((*Backend).discardPending))},

		// Jobs
		{"GET /v1/jobs", Look, "list the operations in progress on all nodes", "offset limit", returnsJSON((*Backend).listJobs)},
		{"GET /v1/jobs/finished", Look, "list the latest operations that have ended", "offset limit", returnsJSON((*Backend).listFinishedJobs)},
		{"DELETE /v1/jobs/{id}", Administer, "cancel a job", "", returnsJSON((*Backend).cancelJob)},

		// Diagnostics
		{"GET /v1/node/doctor", Administer, "check whether this host can run guests", "cluster?", returnsJSON((*Backend).examineHost)},
		{"GET /v1/node/bridges", Look, "list the bridges to which guests can be attached", "", returnsJSON((*Backend).listBridges)},
		{"GET /v1/node/support", Administer, "collect this node's diagnostics for a bug report", "", returnsJSON((*Backend).showSupportReport)},
		{"POST /v1/node/selftest", Administer, "test this node with a temporary guest", "", reportsProgress((*Backend).selftest)},
		{"GET /v1/node/selftest", Look, "show the report of this node's last self-test", "", returnsJSON((*Backend).showSelftest)},

		// Resource usage
		{"GET /v1/usage", Look, "show the resource counters of a node and its guests", "peer?", returnsJSON((*Backend).showUsage)},
		{"GET /v1/usage/others", Look, "show the resource counters of all other nodes", "", returnsJSON((*Backend).showOthersUsage)},
		{"GET /v1/usage/history", Look, "show the load history", "since points", returnsJSON((*Backend).showLoadHistory)},
	}, drRoutes())
}

const previewPattern = "POST /v1/vms/{vm}/preview"

// ChangesState reports whether a call of the route can have an effect.
func (r Route) ChangesState() bool {
	return !strings.HasPrefix(r.Pattern, "GET ") && r.Pattern != previewPattern && r.Pattern != placementPattern
}

// Fields returns the names of the route's query parameters, and of the fields of its request body at
// any depth.
func (r Route) Fields() (requestFieldNames map[string]bool) {
	names := map[string]bool{}
	for name := range strings.FieldsSeq(r.query) {
		names[strings.TrimSuffix(name, "?")] = true
	}
	if r.in != nil {
		addFields(r.in, names)
	}
	return names
}

func addFields(t reflect.Type, names map[string]bool) {
	switch t.Kind() {
	case reflect.Pointer, reflect.Slice:
		addFields(t.Elem(), names)
	case reflect.Struct:
		for field := range t.Fields() {
			if name, _, _ := strings.Cut(field.Tag.Get("json"), ","); field.IsExported() && name != "-" {
				names[name] = true
				addFields(field.Type, names)
			}
		}
		delete(names, "")
	}
}
