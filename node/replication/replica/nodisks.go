package replica

import "context"

// noDisks implements Disks for a guest without disks.
type noDisks struct{}

func (noDisks) WaitForRollbackMarker(context.Context, uint64) error { return nil }
func (noDisks) Sync() error                                         { return nil }
func (noDisks) Rollback(_ uint64, ready func() error) error         { return ready() }
func (noDisks) DropMarkers(uint64) error                            { return nil }
func (noDisks) MergeRollbackMarkers(uint64, uint64) error           { return nil }
func (noDisks) Close() error                                        { return nil }
