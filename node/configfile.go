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
	"vmctl/store/durable"
	"vmctl/vm"
	"vmctl/vm/parse"
	"vmctl/vm/redact"
	"vmctl/vm/specs"
)

// alarmConfiguration is active while the config file has an error.
const alarmConfiguration = "configuration"

// lastConfigName is the file in the state directory that holds a copy of the config file from the
// last successful start.
const lastConfigName = "last-config.yaml"

// RunWithConfigFile runs the agent with the settings in the config file at path. applyFlags
// overrides those settings with command-line flags and fills in defaults.
//
// A host without an agent loses its guests. If the agent cannot start with the file,
// RunWithConfigFile therefore falls back to the settings of the last successful start and raises an
// alarm.
func RunWithConfigFile(ctx context.Context, path string, applyFlags func(*Config), onReady func(*Node)) error {
	data, config, startErr := readConfig(path)
	if startErr != nil {
		config = Config{StateDir: extractStateDir(data)}
	}
	applyFlags(&config)
	config.dirsFile = persistentDirsFile(path)
	if !config.awaitStateDir(ctx, mountRecordOf(path)) { // which also holds the last settings
		return nil
	}
	served := false
	if startErr == nil {
		startErr = Run(ctx, config, func(n *Node) {
			served = true
			saveLastConfig(n.config.StateDir, data, n.log)
			if err := mountRecordOf(path).Save(n.config.StateDir); err != nil {
				n.log.Warn("cannot record the state directory's volume, so the agent waits for it only if it is in /etc/fstab", "error", err)
			}
			onReady(n)
		})
	}
	if startErr == nil || served || ctx.Err() != nil {
		return startErr
	}
	last, savedAt, err := readLastConfig(config.StateDir, data, startErr)
	if err != nil {
		if !errors.Is(err, fs.ErrNotExist) {
			config.Log.Warn("the agent cannot start with its last settings either", "reason", err)
		}
		return startErr
	}
	applyFlags(&last)
	last.StateDir, last.dirsFile = config.StateDir, config.dirsFile
	last.Mistake = configAlarmText("the agent runs with its last settings, of "+savedAt.Format(time.DateTime), startErr)
	last.Log.Error(last.Mistake)
	if err := Run(ctx, last, func(n *Node) { served = true; onReady(n) }); served {
		return err
	}
	return startErr
}

// configAlarmText formats the text of alarmConfiguration.
func configAlarmText(effect string, err error) string {
	return fmt.Sprintf("%s, because of a mistake in the configuration: %s", effect, strings.ReplaceAll(redact.Text(api.AsError(err).Message), "\n ", ";"))
}

// stateDirLine extracts the state directory from a config file that does not parse. stateDirKey
// matches any mention of the key outside a comment.
var (
	stateDirLine = regexp.MustCompile(`(?m)^["']?state-dir["']?\s*:\s*["']?([^"'#\s]+)`)
	stateDirKey  = regexp.MustCompile(`(?m)^[^#\n]*state-dir`)
)

var (
	configComment = regexp.MustCompile(`(?m)(^|\s)#.*`)
	// configKey captures a key at any depth, and the blank after its colon.
	configKey = regexp.MustCompile(`(\w[^{,"':\n]*?)["' \t]*:([ \t]?)`)
)

// isStateDirInDoubt reports whether a config file, which need not parse, may mean another state directory than
// extractStateDir finds: the key is misspelled, misplaced, malformed or repeated.
func isStateDirInDoubt(data []byte) bool {
	mentions := 0
	for _, match := range configKey.FindAllStringSubmatch(configComment.ReplaceAllString(string(data), "$1"), -1) {
		key, blank := match[1], match[2]
		if !parse.DifferByTypo(key, "state-dir") && !strings.Contains(key, "state-dir") {
			continue
		}

		mentions++
		if key != "state-dir" || blank == "" || mentions > 1 {
			return true
		}
	}
	return stateDirKey.Match(data) && extractStateDir(data) == ""
}

func extractStateDir(data []byte) string {
	if m := stateDirLine.FindSubmatch(data); m != nil {
		return string(m[1])
	}
	return ""
}

// readLastConfig returns the settings of the last successful start from stateDir, and the time they
// were saved. data is the current config file, and startErr is why the agent could not start with
// it. readLastConfig fails if the saved file equals data, or if startErr may concern the state
// directory.
func readLastConfig(stateDir string, data []byte, startErr error) (Config, time.Time, error) {
	// Do not fall back if the user may have changed state-dir. The old state directory could hold
	// stale lease records, with which a guest might run on two nodes.
	if api.AsError(startErr).Cause == causeStateDir || isStateDirInDoubt(data) {
		return Config{}, time.Time{}, errors.New("the error may concern the state directory")
	}
	path := filepath.Join(stateDir, lastConfigName)
	info, err := os.Stat(path)
	if err != nil {
		return Config{}, time.Time{}, err
	}
	saved, err := os.ReadFile(path)
	if err != nil {
		return Config{}, time.Time{}, err
	}
	if string(saved) == string(data) {
		return Config{}, time.Time{}, errors.New("the last working settings are identical")
	}
	config, err := parseConfig(path, saved)
	return config, info.ModTime(), err
}

// saveLastConfig saves a copy of the config file after a successful start.
func saveLastConfig(stateDir string, data []byte, log *slog.Logger) {
	path := filepath.Join(stateDir, lastConfigName)
	if saved, err := os.ReadFile(path); err == nil && string(saved) == string(data) {
		return
	}
	err := durable.FileSystem{}.WriteFile(path, data)
	if err != nil {
		log.Warn("cannot save a copy of the config file as a fallback for later starts", "error", err)
	}
}

// CheckConfigFile validates a config file and returns the error that an agent would report at
// startup. It does not start or modify anything.
func CheckConfigFile(path string, applyFlags func(*Config)) error {
	config, err := ReadConfig(path)
	if err != nil {
		return err
	}
	applyFlags(&config)
	config.Log = slog.New(slog.DiscardHandler)
	if _, err := os.Stat(filepath.Join(config.StateDir, "vmctl.db")); err == nil && config.Name == "" {
		config.Name = "node" // use a dummy node name: the real one is in the database, which a running agent keeps locked
	}
	if err := config.check(); err != nil {
		return err
	}
	if err := checkRAMDir(config.RAMDir, config.Log); err != nil {
		return err
	}
	host, _ := vm.ProbeHost(specs.AccelTCG) // ProbeHost fills in the host's memory size even if it fails
	if _, _, err := config.memoryLimits(host.Memory); err != nil {
		return err
	}
	notifier, err := events.NewNotifier(config.Notify, nil, config.Log)
	if err != nil {
		return err
	}
	return notifier.SetupError()
}
