package api

import (
	"context"
	"fmt"
)

// LostRange is data that a restore has given up, because no copy was intact. It reads as zeroes.
type LostRange struct {
	Part   string `json:"part"` // the name of a disk, or kernel, initrd, memory or devices
	Offset int64  `json:"offset"`
	Length int64  `json:"length"`
}

func (r LostRange) String() string {
	return fmt.Sprintf("%d bytes of %s at offset %d", r.Length, r.Part, r.Offset)
}

// FinishRestoreOptions say what an instant restore may give up in order to end.
type FinishRestoreOptions struct {
	AcceptLoss bool `json:"accept_loss,omitempty"` // the blocks of which no copy is intact
	Force      bool `json:"force,omitempty"`       // with AcceptLoss, all the rest if no copy of the backup can be opened
}

func (b *Backend) finishRestore(r request, options FinishRestoreOptions, onProgress func(BackupProgress)) (BackupProgress, error) {
	return b.FinishRestore(r.Context(), r.guest(), options, onProgress)
}

// Finish completes a guest's instant restore. It reports progress like Run.
func (c BackupClient) Finish(ctx context.Context, guestName string, options FinishRestoreOptions, onProgress func(BackupProgress) error,
) (BackupProgress, error) {
	return requireBackupDone(streamGuestCall(ctx, c.Client, guestName, "finish-restore", options, onProgress))
}
