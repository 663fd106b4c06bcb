package node

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"time"

	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/node/events"
	"vmctl/node/records"
	"vmctl/store"
	"vmctl/store/durable"
	"vmctl/vm/disk"
	"vmctl/vm/guard"
)

// usedDirs records the directories that the agent last ran with. The record is stored outside the
// state directory, so that the next agent can detect a change of state directory.
type usedDirs struct {
	State string `json:"state-dir"`
	RAM   string `json:"ram-dir"`
}

const (
	usedDirsName = "directories.json"
	databaseName = "vmctl.db"
	moveAdvice   = `To move the directory, see "Move the state directory" in /usr/share/doc/vmctl/docs/reference/configuration.md.`
)

// persistentDirsFile returns the file that records the agent's directories across reboots. The file
// is in the StateDirectory of the systemd unit, or else next to configFile.
func persistentDirsFile(configFile string) string {
	if dir := os.Getenv("STATE_DIRECTORY"); filepath.Base(dir) == "vmctl" {
		return filepath.Join(dir, usedDirsName)
	}
	return configFile + "." + usedDirsName
}

// dirsFiles returns the files that record the directories in use.
func (c *Config) dirsFiles() []string {
	files := []string{filepath.Join(c.RuntimeDir, usedDirsName)}
	if c.dirsFile != "" {
		files = append(files, c.dirsFile)
	}
	return files
}

// causeStateDir marks the errors after which the agent must not fall back to its last settings. An error about a
// directory has the name of that setting as its cause.
const causeStateDir = "state-dir"

// checkDirs rejects directory settings with which the agent would lose track of its guests or its
// cluster.
func (c *Config) checkDirs() error {
	for _, launch := range c.environment().RunningGuards() {
		if err := c.checkRunning(launch); err != nil {
			return err
		}
	}
	for _, file := range c.dirsFiles() {
		if err := c.checkLastUsed(file); err != nil {
			return err
		}
	}
	return nil
}

// checkRunning fails if an already running guest, described by l, uses a different state, runtime
// or RAM directory than c configures. A guest whose state and runtime directories both differ
// belongs to another agent on this host and is ignored.
func (c *Config) checkRunning(l guard.LaunchConfig) error {
	state, runtime := ancestor(l.ExitPath, 3), ancestor(l.ConfigPath, 3) // vm.Layout puts both files three levels below these directories
	ownState, ownRuntime := sameDir(state, c.StateDir), sameDir(runtime, c.RuntimeDir)
	changed := func(option, now, before string) *api.Error {
		return api.Errorf(api.Conflict, "start the agent: %s is %s, but guest %s is running with %s", option, now, l.Guest.Name, before).
			WithCause(option).
			WithHint("Set %s back to %s. To change it, first run `vmctl node shutdown` with the old setting.", option, before)
	}
	switch ram := ramDirOf(l); {
	case !ownState && !ownRuntime:
		return nil
	case !ownState:
		err := changed("state-dir", c.StateDir, state)
		return err.WithHint("%s %s", err.Hint, moveAdvice)
	case !ownRuntime:
		return changed("runtime-dir", c.RuntimeDir, runtime)
	case ram != "" && !sameDir(ram, c.RAMDir):
		return changed("ram-dir", c.RAMDir, ram)
	}
	return nil
}

// ramDirOf returns the directory of a guest's RAM file, or "" if the QEMU command line has no such
// file.
func ramDirOf(l guard.LaunchConfig) string {
	for _, arg := range l.Argv {
		if _, rest, ok := strings.Cut(arg, "memory-backend-file,id=ram,share=on,mem-path="); ok {
			return filepath.Dir(strings.ReplaceAll(rest, ",,", ",")) // undo QEMU's comma escaping; Dir also drops the trailing options, which have no slash
		}
	}
	return ""
}

// checkLastUsed fails if the configured state directory differs from the one recorded in file, and
// the change would lose this node's guests or cluster.
func (c *Config) checkLastUsed(file string) error {
	last, err := readUsedDirs(file)
	hasLeftDefault := !hasDatabase(c.StateDir) && filepath.Base(file) == usedDirsName && hasDatabase(filepath.Dir(file))
	if errors.Is(err, fs.ErrNotExist) && file == c.dirsFile && hasLeftDefault {
		last, err = usedDirs{State: filepath.Dir(file)}, nil // an earlier release, which wrote no such file, used the default state directory
	}
	switch {
	case err != nil:
		if !errors.Is(err, fs.ErrNotExist) {
			c.Log.Warn("cannot check whether the state directory has changed", "error", err)
		}
	case sameDir(last.State, c.StateDir):
	case !hasDatabase(last.State) && !hasDatabase(c.StateDir):
		return api.Errorf(api.Conflict, "start the agent: state-dir has changed from %s to %s, and neither has this node's database", last.State, c.StateDir).
			WithCause(causeStateDir).
			WithHint("Set state-dir to where the directory is. To start as a new node without guests, delete %s.", strings.Join(c.dirsFiles(), " and "))
	case hasDatabase(last.State) && isStateDirInUse(last.State):
		return api.Errorf(api.Conflict, "start the agent: state-dir has changed to %s, but this node's guests or cluster are in %s", c.StateDir, last.State).
			WithCause(causeStateDir).
			WithHint("Set state-dir back. %s If %s is a complete copy, rename or delete the old directory.", moveAdvice, c.StateDir)
	}
	return nil
}

// isStateDirInUse reports whether a state directory holds guests or a cluster, or cannot be read.
// It returns false for a locked directory, which belongs to another running agent.
func isStateDirInUse(stateDir string) bool {
	options := store.Options{Schema: records.Schema, Features: records.Features, Log: slog.New(slog.DiscardHandler)}
	db, err := store.Open(filepath.Join(stateDir, databaseName), options)
	if err != nil {
		return !errors.Is(err, store.ErrLocked)
	}
	defer db.Close()
	used := false
	err = db.View(func(tx *store.Tx) error {
		_, err := cluster.MembershipTable.Get(tx, store.SingletonKey)
		used = !errors.Is(err, store.ErrNotFound)
		for row, err := range records.Guests.ScanPrefix(tx, "") {
			used = used || err != nil || !row.Value.Removed
		}
		return nil
	})
	return used || err != nil
}

// checkMovedState rejects a state directory that was moved while records still refer to disks by
// their old absolute path. A restore or a disk relocation creates such records.
func checkMovedState(db *store.DB, stateDir string) error {
	return db.View(func(tx *store.Tx) error {
		for row, err := range records.LocalStates.ScanPrefix(tx, "") {
			if err != nil {
				continue // the error is reported later, when the guest is loaded
			}
			own := "/guests/" + row.Key + "/"
			for _, moved := range row.Value.Relocated {
				old, rest, ok := strings.Cut(moved.Path, own)
				if ok && !exists(moved.Path) && exists(stateDir+own+rest) {
					return api.Errorf(api.Conflict, "start the agent: state-dir was moved to %s, but a guest still refers to its disk as %s",
						stateDir, moved.Path).
						WithCause(causeStateDir).
						WithHint("Link the old path to the new one: ln -s %s/guests %s/guests", stateDir, old)
				}
			}
		}
		return nil
	})
}

// recordDirs saves the directories in use, and warns about RAM files left in a previous ram-dir.
func (n *Node) recordDirs() {
	now := usedDirs{State: n.config.StateDir, RAM: n.config.RAMDir}
	for i, file := range n.config.dirsFiles() {
		last, err := readUsedDirs(file)
		if err == nil && last == now {
			continue
		}
		if left, _ := os.ReadDir(last.RAM); i == 0 && len(left) > 0 && !sameDir(last.RAM, now.RAM) {
			text := fmt.Sprintf("ram-dir has changed to %s. The files in %s still take memory and are not used: delete them", now.RAM, last.RAM)
			n.base.Journal.Record(events.Warning, "ram-dir-changed", "", text)
		}
		if err := writeUsedDirs(file, now); err != nil {
			n.log.Warn("cannot record the state directory, so a later change of it may go unnoticed", "error", err)
		}
	}
}

func readUsedDirs(file string) (dirs usedDirs, err error) {
	data, err := os.ReadFile(file)
	if err == nil {
		err = json.Unmarshal(data, &dirs)
	}
	return dirs, err
}

func writeUsedDirs(path string, dirs usedDirs) error {
	return durable.FileSystem{}.WriteJSON(path, dirs)
}

func hasDatabase(stateDir string) bool { return exists(filepath.Join(stateDir, databaseName)) }

func exists(path string) bool {
	_, err := os.Stat(path)
	return err == nil
}

// sameDir reports whether two paths refer to the same directory, even through symlinks or bind
// mounts.
func sameDir(a, b string) bool {
	if a == b {
		return true
	}
	ctx, cancel := context.WithTimeout(context.Background(), time.Second) // a may be another agent's directory, on a dead mount
	defer cancel()
	first, errA := disk.WithinDeadline(ctx, a, func() (os.FileInfo, error) { return os.Stat(a) })
	second, errB := os.Stat(b)
	return errA == nil && errB == nil && os.SameFile(first, second)
}

func ancestor(path string, levels int) string {
	for range levels {
		path = filepath.Dir(path)
	}
	return path
}
