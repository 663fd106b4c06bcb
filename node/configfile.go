package node

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"time"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/snapshot/durable"
	"vmctl/vm"
	"vmctl/vm/redact"
)

// alarmConfiguration is active while the config file has an error.
const alarmConfiguration = "configuration"

// lastConfigName is the file in the state directory that holds a copy of the config file from the
// last successful start.
const lastConfig = "last-config.yaml"

// RunFile calls Run with the settings in the config file at path. complete applies flags and
// defaults to the parsed settings.
//
// A host without an agent loses its guests. If the agent cannot start with the file, RunFile
// therefore falls back to the settings of the last successful start and raises an alarm.
func RunFile(ctx context.Context, path string, complete func(*Config), ready func(*Node)) error {
	data, config, wrong := readConfig(path)
	if wrong != nil {
		config = Config{StateDir: namedStateDir(data)}
	}
	complete(&config)
	config.dirsFile = persistentDirsFile(path)
	served := false
	if wrong == nil {
		wrong = Run(ctx, config, func(n *Node) {
			served = true
			keepConfig(n.config.StateDir, data, n.log)
			ready(n)
		})
	}
	if wrong == nil || served || ctx.Err() != nil {
		return wrong
	}
	last, since, err := readLastConfig(config.StateDir, data, wrong)
	if err != nil {
		if !errors.Is(err, fs.ErrNotExist) {
			config.Log.Warn("the agent cannot start with its last settings either", "reason", err)
		}
		return wrong
	}
	complete(&last)
	last.StateDir, last.dirsFile = config.StateDir, config.dirsFile
	last.Mistake = mistake("the agent runs with its last settings, of "+since.Format(time.DateTime), wrong)
	last.Log.Error(last.Mistake)
	if err := Run(ctx, last, func(n *Node) { served = true; ready(n) }); served {
		return err
	}
	return wrong
}

// configAlarmText formats the text of alarmConfiguration.
func mistake(effect string, err error) string {
	return fmt.Sprintf("%s, because of a mistake in the configuration: %s", effect, strings.ReplaceAll(redact.Text(api.AsError(err).Message), "\n ", ";"))
}

// stateDirLine extracts the state directory from a config file that does not parse. stateDirKey
// matches any mention of the key outside a comment.
var (
	stateDirLine = regexp.MustCompile(`(?m)^["']?state-dir["']?\s*:\s*["']?([^"'#\s]+)`)
	stateDirWord = regexp.MustCompile(`(?m)^[^#\n]*state-dir`)
)

func namedStateDir(data []byte) string {
	if m := stateDirLine.FindSubmatch(data); m != nil {
		return string(m[1])
	}
	return ""
}

// readLastConfig returns the settings of the last successful start from stateDir, and the time they
// were saved. It fails if they equal data, the current file, or if startErr may concern the state
// directory.
func readLastConfig(stateDir string, data []byte, wrong error) (Config, time.Time, error) {
	// Never fall back to an older state directory, because it holds stale votes.
	if strings.Contains(api.AsError(wrong).Message, "state-dir") || stateDirWord.Match(data) && namedStateDir(data) == "" {
		return Config{}, time.Time{}, errors.New("the mistake may be about the state directory")
	}
	path := filepath.Join(stateDir, lastConfig)
	info, err := os.Stat(path)
	if err != nil {
		return Config{}, time.Time{}, err
	}
	kept, err := os.ReadFile(path)
	if err != nil {
		return Config{}, time.Time{}, err
	}
	if string(kept) == string(data) {
		return Config{}, time.Time{}, errors.New("the last ones were the same")
	}
	config, err := parseConfig(path, kept)
	return config, info.ModTime(), err
}

// saveLastConfig saves a copy of the config file after a successful start.
func keepConfig(stateDir string, data []byte, log *slog.Logger) {
	path := filepath.Join(stateDir, lastConfig)
	if kept, err := os.ReadFile(path); err == nil && string(kept) == string(data) {
		return
	}
	files := durable.Files{}
	file, err := files.Place(path, func(f *durable.File) error {
		_, err := f.Write(data)
		return errors.Join(err, f.Sync())
	})
	if err == nil {
		err = errors.Join(file.Close(), files.SyncDir(stateDir))
	}
	if err != nil {
		log.Warn("cannot keep a copy of the config file, for starts after a mistake in it", "error", err)
	}
}

// CheckFile validates a config file and returns the error that an agent would report at startup. It
// does not start or modify anything.
func CheckFile(path string, complete func(*Config)) error {
	config, err := ReadConfig(path)
	if err != nil {
		return err
	}
	complete(&config)
	config.Log = slog.New(slog.DiscardHandler)
	if _, err := os.Stat(filepath.Join(config.StateDir, "vmctl.db")); err == nil && config.Name == "" {
		config.Name = "node" // placeholder: the real name is in the database, which may be locked
	}
	if err := config.check(); err != nil {
		return err
	}
	if err := checkRAMDir(config.RAMDir, config.Log); err != nil {
		return err
	}
	host, _ := vm.FindHost(vm.AccelTCG) // the memory size is set even on error
	if _, _, err := config.bounds(host.Memory); err != nil {
		return err
	}
	notifier, err := events.New(config.Notify, config.Log)
	if err != nil {
		return err
	}
	return notifier.Missing()
}
