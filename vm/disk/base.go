package disk

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"os/exec"
	"path/filepath"
	"strings"
)

const (
	// patience is how many seconds a guest's read waits for whoever serves the base: years.
	// Nobody else has the data.
	patience = 1 << 28
	// openPatience is that of a QEMU which starts.
	openPatience = 20
)

// Base has a new, empty qcow2 image read from an export of an NBD server what nobody has
// written to it. The server need not be there yet.
func (t Tool) Base(ctx context.Context, path, socket, export string) error {
	if _, _, err := t.run(ctx, "rebase", "-u", "-f", "qcow2", "-F", "raw", "-b", exportName(socket, export), path); err != nil {
		return fmt.Errorf("base %s on an export: %w", path, err)
	}
	return Sync(path)
}

func exportName(socket, export string) string {
	name, _ := json.Marshal(map[string]any{"driver": "raw", "file": map[string]any{ // of texts and numbers
		"driver": "nbd", "export": export, "reconnect-delay": patience, "open-timeout": openPatience,
		"server": map[string]string{"type": "unix", "path": socket},
	}})
	return "json:" + string(name)
}

// mostZeroed is how much qemu-io takes in one command.
const mostZeroed = 1 << 30

// Empty has parts of a new qcow2 image be zeroes, whatever it is based on: nobody reads them from
// there. Each is an offset and a length, in whole clusters but at the disk's end.
func (t Tool) Empty(ctx context.Context, path string, parts [][2]int64) error {
	file, err := json.Marshal(map[string]any{"driver": "qcow2", "backing": nil, "file": map[string]string{"driver": "file", "filename": path}})
	if err != nil || len(parts) == 0 {
		return err
	}
	var commands bytes.Buffer
	for _, p := range parts {
		for at, end := p[0], p[0]+p[1]; at < end; at += mostZeroed {
			fmt.Fprintf(&commands, "write -z -q %d %d\n", at, min(mostZeroed, end-at))
		}
	}
	program := "qemu-io"
	if strings.Contains(t.Path, "/") {
		program = filepath.Join(filepath.Dir(t.Path), program)
	}
	command := exec.CommandContext(ctx, program, "json:"+string(file))
	command.Stdin = &commands
	// Its exit status is 0 whatever comes of a command.
	if out, err := command.CombinedOutput(); err != nil || strings.Contains(strings.ReplaceAll(string(out), "qemu-io> ", ""), "failed") {
		return fmt.Errorf("make parts of %s empty: %w: %s", path, err, out)
	}
	return Sync(path)
}
