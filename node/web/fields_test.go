package web

import (
	"go/ast"
	"go/parser"
	"go/token"
	"path/filepath"
	"reflect"
	"regexp"
	"strings"
	"testing"

	"vmctl/node/api"
)

// shownResponses are the results of the console's operations, and the entries of its lists.
var shownResponses = []any{
	api.Account{}, api.Backup{}, api.BackupCheck{}, api.BackupList{}, api.BackupPlan{}, api.BackupProgress{}, api.BackupTarget{},
	api.DRProgress{}, api.DRStarted{}, api.DiskFile{}, api.Drill{}, api.GuestBackup{}, api.GuestRemovalResult{}, api.HostDevice{}, api.LostRange{},
	api.MaintenanceResult{}, api.Migration{}, api.Pool{}, api.RemovedGuestFile{}, api.RestoreTestResult{}, api.Snapshot{}, api.SnapshotProgress{},
}

// notShown gives the reason for each field that only the command line reads.
var notShown = map[string]string{
	"Backup.origin_id":      "the console restores by the backup's ID",
	"BackupProgress.pruned": "the console does not prune",
	"BackupTarget.ca":       "only a dump of the site has it",
	"DRProgress.seeded":     "the console does not seed",
	"Removal.deleted":       "the dialog has said what is deleted, and the result names what is left",

	"Migration.expected_downtime_seconds": "the progress bar stands for it",
	"Migration.link_bytes_per_second":     "the progress bar stands for it",
	"Migration.rounds":                    "the progress bar stands for it",
	"Migration.written_bytes_per_second":  "the progress bar stands for it",
}

// namesInCommands returns the names of all fields that the command line reads, of whichever type.
func namesInCommands(t *testing.T) map[string]bool {
	paths, err := filepath.Glob("../cli/*.go")
	must(t, err)

	names := map[string]bool{}
	for _, path := range paths {
		if strings.HasSuffix(path, "_test.go") {
			continue
		}
		file, err := parser.ParseFile(token.NewFileSet(), path, nil, parser.SkipObjectResolution)
		must(t, err)

		for node := range ast.Preorder(file) {
			if selector, ok := node.(*ast.SelectorExpr); ok {
				names[selector.Sel.Name] = true
			}
		}
	}
	return names
}

// namesInScripts returns the identifiers of the scripts, without their comments, strings and words.
func namesInScripts(t *testing.T) map[string]bool {
	noCode := regexp.MustCompile(`(?s:/\*.*?\*/)|(?m:(^| )//.*)|'[^'\n]*'|\bt\.\w+`)
	identifier := regexp.MustCompile(`\w+`)

	names := map[string]bool{}
	for path, source := range sources(t) {
		if !strings.HasSuffix(path, ".js") || strings.HasPrefix(path, "/words") {
			continue
		}
		for _, name := range identifier.FindAllString(noCode.ReplaceAllString(source, ""), -1) {
			names[name] = true
		}
	}
	return names
}

func TestConsoleReadsWhatCommandsPrint(t *testing.T) {
	inCommands, inScripts := namesInCommands(t), namesInScripts(t)

	dropped := map[string]bool{}
	for _, response := range shownResponses {
		kind := reflect.TypeOf(response)
		for field := range kind.Fields() {
			name, _, _ := strings.Cut(field.Tag.Get("json"), ",")
			if name != "" && name != "-" && inCommands[field.Name] && !inScripts[name] {
				dropped[kind.Name()+"."+name] = true
			}
		}
	}

	for field := range dropped {
		if notShown[field] == "" {
			t.Errorf("the command line reads %s, and the console drops it; show it, or give a reason in notShown", field)
		}
	}
	for field := range notShown {
		if !dropped[field] {
			t.Errorf("%s is not dropped; remove it from notShown", field)
		}
	}
}
