// Package state holds what this node knows about one guest: the record that all nodes share, the
// state of the local files, the lease core's decisions, and the running QEMU process. The
// lease core (package ha) decides which node may run the guest.
//
// Other packages read a State, which is a copy, and change the original only through the named
// transitions of Guest. A transition is atomic and wakes the goroutines that wait for a change,
// unless its comment says otherwise. The callers decide what happens; a transition checks only what
// must be checked under the lock.
//
// # Life cycle
//
// State.Lifecycle derives the stage from facts that the guest's goroutine, the lease core and user
// requests change independently. The usual transitions are:
//
//	From                     Transition                          To
//	CheckingForLeftoverQEMU  FinishLeftoverQEMUCheck             Stopped, StartPending, Failed, NotOwnedHere
//	CheckingForLeftoverQEMU  FinishStart (adoption)              Running
//	NotOwnedHere             SetOwner, RenewLease, TakeOver      Stopped, StartPending
//	Stopped                  UpdateRecord (run)                  StartPending
//	StartPending, Failed     PermitStart, then BeginStart        Starting
//	StartPending, Failed     UpdateRecord (stop)                 Stopped
//	Starting                 FinishStart                         Running
//	Starting                 AbortStart                          StartPending, Failed
//	StartPending             MarkFailed, FailAndDelayStart       Failed
//	Failed                   ResetFailures                       StartPending
//	Running                  UpdateRecord (stop),                Stopping
//	                         YieldOwnership, BeginPlannedStop,
//	                         BeginStopForNodeShutdown
//	Stopping                 EndPlannedStop                      Running
//	Running, Stopping        EndQEMUSupervision                  Exiting
//	Exiting                  FinishQEMUExitHandling              Stopped, StartPending, Failed, NotOwnedHere
//	Stopped                  BeginOfflineMigration               MigratingOffline
//	MigratingOffline         EndOfflineMigration                 Stopped
//	any without QEMU         SetOwner, YieldOwnership            NotOwnedHere
//	any                      MarkRemoved, MarkLeftCluster,       Removed
//	                         MergeRecord
//
// Invariants:
//   - One lock guards the whole state, and no code blocks while holding it.
//   - A record is durable before it becomes visible.
//   - Only the guest's goroutine enters and leaves Starting and Exiting, and sets the machine.
//   - BeginStart and BeginOfflineMigration exclude each other.
package state
