package disk

import (
	"context"
	"encoding/json"
	"os"

	"vmctl/vm/sandbox"
)

// Export writes a guest's disk, which nothing may write to, into the file target in another format. The caller syncs that file.
func (t QEMUImg) Export(ctx context.Context, path, format string, target *os.File, targetFormat string, onProgress func(fraction float64)) error {
	access, err := t.accessFor(ctx, reads(path, format))
	if err != nil {
		return err
	}
	return UntrustedImageConverter{Path: t.Path}.export(ctx, access, []string{"-U", "-f", format, qemuName(path)}, target, targetFormat, onProgress)
}

// CopyFromNBD is like QEMUImg.Export for the NBD export at socket.
func (t UntrustedImageConverter) CopyFromNBD(ctx context.Context, socket string, target *os.File, targetFormat string, onProgress func(fraction float64)) error {
	export := map[string]any{"driver": "nbd", "server": map[string]string{"type": "unix", "path": socket}}
	name, err := json.Marshal(map[string]any{"driver": "raw", "file": export})
	if err != nil {
		return err
	}
	return t.export(ctx, sandbox.Access{Sockets: []string{socket}}, []string{"json:" + string(name)}, target, targetFormat, onProgress)
}

// export keeps the drive busy while qemu-img fills the page cache, so that the caller's sync has little left to wait for.
func (t UntrustedImageConverter) export(ctx context.Context, access sandbox.Access, source []string, target *os.File, format string,
	onProgress func(fraction float64),
) error {
	progress := &progressParser{onProgress: func(fraction float64) {
		startWriteBack(target)
		onProgress(fraction)
	}}

	access.Write = append(access.Write, target.Name())
	args := append([]string{"convert", "-p", "-O", format}, source...)
	_, err := t.runLimited(ctx, nil, access, progress, append(args, target.Name())...)
	return err
}
