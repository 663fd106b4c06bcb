package api

import (
	"context"
	"net/http"
)

// RekeyOptions are the options for changing the key of a backup target.
type RekeyOptions struct {
	// Key is the new key. The agent never generates it, because its reply could be lost.
	Key    string `json:"key"`
	Force  bool   `json:"force,omitempty"`   // although nodes do not answer, or other clusters have backups there
	DryRun bool   `json:"dry_run,omitempty"` // make the checks, and change nothing
}

// RekeyedTarget describes a backup target whose key has been changed.
type RekeyedTarget struct {
	Name string `json:"name"`
	URL  string `json:"url"`
	// Warnings name the nodes and clusters that do not have the new key yet.
	Warnings []string `json:"warnings,omitempty"`
}

func (b *Backend) rekeyTarget(r request, options RekeyOptions) (RekeyedTarget, error) {
	return b.Targets.Rekey(r.Context(), r.PathValue("place"), options)
}

// Rekey changes the key of a backup target. After an error, the caller must keep both keys.
func (c BackupClient) Rekey(ctx context.Context, targetName string, options RekeyOptions) (out RekeyedTarget, err error) {
	path, err := targetPath(targetName, "/rekey")
	if err != nil {
		return out, err
	}
	return out, c.call(ctx, http.MethodPost, path, options, &out)
}
