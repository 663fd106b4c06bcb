package version

import (
	_ "embed"
	"runtime/debug"
	"strings"
	"time"
)

//go:embed VERSION
var file string

// override is set by the linker.
var override string

// String returns the version of this program.
func String() string {
	if override != "" {
		return override
	}
	var settings []debug.BuildSetting
	if info, ok := debug.ReadBuildInfo(); ok {
		settings = info.Settings
	}
	return Of(file, stampedCommit(settings))
}

// Commit identifies the sources of a build. It is zero if they are not in a Git repository.
type Commit struct {
	Hash  string
	Time  time.Time
	Dirty bool // the sources have uncommitted changes
}

// stampedCommit returns the commit that `go build` has recorded in the program.
func stampedCommit(settings []debug.BuildSetting) (commit Commit) {
	for _, setting := range settings {
		switch setting.Key {
		case "vcs.revision":
			commit.Hash = setting.Value
		case "vcs.time":
			commit.Time, _ = time.Parse(time.RFC3339, setting.Value) // the toolchain wrote it
		case "vcs.modified":
			commit.Dirty = setting.Value == "true"
		}
	}
	return commit
}

// Of returns the version of a build from the content of its file VERSION. Anything but a release
// gets the commit's time, by which such builds sort, and its hash: 0.3.0+dev.20260203040506.gabc12345.
func Of(file string, commit Commit) string {
	file = strings.TrimSpace(file)
	release, later := strings.CutSuffix(file, "+dev")
	if commit.Hash == "" || !later && !commit.Dirty {
		return file
	}
	version := release + "+dev." + commit.Time.UTC().Format("20060102150405") + ".g" + commit.Hash[:min(8, len(commit.Hash))]
	if commit.Dirty {
		version += ".dirty"
	}
	return version
}
