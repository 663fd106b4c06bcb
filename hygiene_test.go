package main

import (
	"bytes"
	"errors"
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"vmctl/store/needtest"
)

func TestPackageDocs(t *testing.T) {
	for _, p := range packages(t) {
		if p.Doc == "" && len(p.GoFiles) > 0 {
			t.Errorf("%s has no package comment", p.ImportPath)
		}
		if _, err := os.Stat(filepath.Join(p.Dir, "doc.go")); err != nil && p.ImportPath != "vmctl" && len(p.GoFiles) > 0 {
			t.Errorf("%s has no doc.go", p.ImportPath)
		}
	}
}

// TestNoMarkersOrPanics checks that the sources contain no markers of unfinished work and that
// production code does not panic.
func TestNoMarkersOrPanics(t *testing.T) {
	for _, path := range goFiles(t) {
		if path == "hygiene_test.go" {
			continue
		}
		data, err := os.ReadFile(path)
		if err != nil {
			t.Fatal(err)
		}
		for _, marker := range []string{"TODO", "FIXME", "XXX", "not implemented"} {
			if bytes.Contains(data, []byte(marker)) {
				t.Errorf("%s contains %s: finish the work, or document what is missing", path, marker)
			}
		}
		for i, line := range bytes.Split(data, []byte("\n")) {
			if raisesPanic(path, string(line)) {
				t.Errorf("%s:%d: panic: return an error", path, i+1)
			}
		}
	}
}

// raisesPanic reports whether a line of production code starts a panic. Re-raising a recovered
// value with panic(p) is allowed.
func raisesPanic(path, line string) bool {
	if strings.HasSuffix(path, "_test.go") || strings.HasSuffix(filepath.Dir(path), "test") {
		return false
	}
	code, _, _ := strings.Cut(line, "//")
	return strings.HasPrefix(strings.TrimSpace(code), "panic(") && strings.TrimSpace(code) != "panic(p)"
}

func TestRaisesPanic(t *testing.T) {
	for _, test := range []struct {
		path, line string
		want       bool
	}{
		{"store/db.go", "\tpanic(\"no\")", true}, {"store/db.go", "\t\tpanic(err) // never", true}, {"store/db.go", "panic(p)", false},
		{"store/db_test.go", "panic(err)", false}, {"vm/qmp/qmptest/server.go", "panic(err)", false}, {"store/db.go", "// panic(err)", false},
	} {
		if raisesPanic(test.path, test.line) != test.want {
			t.Errorf("%s: %q: want %v", test.path, test.line, test.want)
		}
	}
}

func TestFormatting(t *testing.T) {
	needtest.Programs(t, "gofmt")
	out, err := exec.Command("gofmt", append([]string{"-l"}, goFiles(t)...)...).CombinedOutput()
	if err != nil || len(out) > 0 {
		t.Errorf("gofmt: %v\n%s", err, out)
	}
}

// stderrOf returns the standard error output of a failed command.
func stderrOf(err error) []byte {
	if exit := (*exec.ExitError)(nil); errors.As(err, &exit) {
		return exit.Stderr
	}
	return nil
}

// allTags is the flag that enables every build tag that selects tests.
const allTags = "-tags=long"

// TestToolsSeeEveryFile checks that no build constraint other than the CPU architecture hides code
// from vet and staticcheck. The files that only define underRace, which tells tests whether the
// race detector is on, are exempt.
func TestToolsSeeEveryFile(t *testing.T) {
	out, err := exec.Command("go", "list", "-buildvcs=false", "-e", allTags, "-f", `{{range .IgnoredGoFiles}}{{$.Dir}}/{{.}}{{"\n"}}{{end}}`, "./...").Output()
	if err != nil {
		t.Fatalf("go list: %v\n%s", err, stderrOf(err))
	}
	onlyAConstant := regexp.MustCompile(`^//go:build race\n\npackage \w+\n\n(//.*\n)*const underRace = true\n$`)
	for path := range strings.Lines(string(out)) {
		if path = strings.TrimSpace(path); path == "" || strings.HasSuffix(path, "_arm64.go") || strings.HasSuffix(path, "_arm.go") {
			continue
		}
		data, err := os.ReadFile(path)
		if err != nil {
			t.Fatal(err)
		}
		if !onlyAConstant.Match(data) && !bytes.HasPrefix(data, []byte("//go:build !amd64\n")) {
			t.Errorf("%s: vet and staticcheck do not see this file", path)
		}
	}
}

// TestNoTestSkips forbids t.Skip outside package needtest, whose skips are named, and fail in CI.
func TestNoTestSkips(t *testing.T) {
	skip := regexp.MustCompile(`\b(t|b|f|tb)\.Skip(f|Now)?\(`)
	for _, path := range goFiles(t) {
		data, err := os.ReadFile(path)
		if err != nil {
			t.Fatal(err)
		}
		if bytes.Contains(data, []byte(`"testing"`)) && skip.Match(data) && path != "store/needtest/needtest.go" {
			t.Errorf("%s skips a test: name its prerequisites with package needtest, and select tests by build tag", path)
		}
	}
}

// TestBubblesAreSafeUnderRace forbids direct calls of synctest.Test, which can crash the race detector.
func TestBubblesAreSafeUnderRace(t *testing.T) {
	direct := regexp.MustCompile(`\bsynctest\.Test\(`)
	for _, path := range goFiles(t) {
		data, err := os.ReadFile(path)
		if err != nil {
			t.Fatal(err)
		}
		if direct.Match(data) && path != "store/bubbletest/bubbletest.go" {
			t.Errorf("%s calls synctest.Test, which can crash the race detector: call bubbletest.Test", path)
		}
	}
}

// TestNoSilentSkips forbids the ways to skip a test without t.Skip.
func TestNoSilentSkips(t *testing.T) {
	files := token.NewFileSet()
	for _, path := range goFiles(t) {
		file, err := parser.ParseFile(files, path, nil, parser.SkipObjectResolution)
		if err != nil {
			t.Fatal(err)
		}
		for _, at := range silentSkips(file) {
			t.Errorf("%s: the test passes without having checked anything: name its prerequisites with package needtest", files.Position(at))
		}
	}
}

// silentSkips finds the branches in which a test or its helper logs and returns without failing, and
// those in which a test returns before it has done anything with its testing.T.
func silentSkips(file *ast.File) (found []token.Pos) {
	ast.Inspect(file, func(node ast.Node) bool {
		switch n := node.(type) {
		case *ast.IfStmt:
			found = append(found, logsAndReturns(n.Body.List)...)
			if otherwise, ok := n.Else.(*ast.BlockStmt); ok {
				found = append(found, logsAndReturns(otherwise.List)...)
			}
		case *ast.CaseClause:
			found = append(found, logsAndReturns(n.Body)...)
		case *ast.CommClause:
			found = append(found, logsAndReturns(n.Body)...)
		case *ast.FuncDecl:
			if strings.HasPrefix(n.Name.Name, "Test") {
				found = append(found, returnsAtOnce(n.Type, n.Body)...)
			}
		case *ast.FuncLit:
			found = append(found, returnsAtOnce(n.Type, n.Body)...)
		}
		return true
	})
	return found
}

var (
	logsToTest = regexp.MustCompile(`^(\w+\.)*(t|b|f|tb)\.Logf?\(|^\w+\.Logf\(`)
	failsTest  = regexp.MustCompile(`^[\w.]+\.(Errorf?|Fatalf?|Fail|FailNow)\(`)
)

func logsAndReturns(branch []ast.Stmt) []token.Pos {
	calls := func(pattern *regexp.Regexp) bool {
		return slices.ContainsFunc(branch, func(s ast.Stmt) bool {
			call, ok := s.(*ast.ExprStmt)
			return ok && pattern.MatchString(types.ExprString(call.X))
		})
	}
	if len(branch) == 0 || !isBareReturn(branch[len(branch)-1]) || !calls(logsToTest) || calls(failsTest) {
		return nil
	}
	return []token.Pos{branch[0].Pos()}
}

// returnsAtOnce ignores fuzz targets, which have more parameters and may reject their input.
func returnsAtOnce(signature *ast.FuncType, body *ast.BlockStmt) []token.Pos {
	parameters := signature.Params.List
	if len(parameters) != 1 || len(parameters[0].Names) == 0 || types.ExprString(parameters[0].Type) != "*testing.T" {
		return nil
	}
	for _, statement := range body.List {
		used := false
		ast.Inspect(statement, func(node ast.Node) bool {
			if call, ok := node.(*ast.CallExpr); ok && slices.Contains([]string{"t.Parallel", "t.Helper", "t.Context"}, types.ExprString(call.Fun)) {
				return false
			}
			name, ok := node.(*ast.Ident)
			used = used || ok && name.Name == parameters[0].Names[0].Name
			return true
		})
		if used {
			break
		}
		if branch, ok := statement.(*ast.IfStmt); ok && len(branch.Body.List) == 1 && isBareReturn(branch.Body.List[0]) {
			return []token.Pos{branch.Pos()}
		}
	}
	return nil
}

func isBareReturn(s ast.Stmt) bool {
	r, ok := s.(*ast.ReturnStmt)
	return ok && len(r.Results) == 0
}

func TestSilentSkips(t *testing.T) {
	for body, want := range map[string]int{
		`if err != nil { t.Log(err); return }; check(t)`:                      1,
		`b := lab(t); if ok { check(t) } else { b.t.Logf("no"); return }`:     1,
		`switch { case old: t.Log("old"); clean(); return }`:                  1,
		`t.Parallel(); if os.Geteuid() != 0 { return }; check(t)`:             1,
		`t.Run("a", func(t *testing.T) { if missing { return }; check(t) })`:  1,
		`if err != nil { t.Log(output); t.Error(err); return }`:               0,
		`check(t); if last { return }; check(t)`:                              0,
		`if isChild { serve(); return }; check(t)`:                            0,
		`go func() { if err != nil { return } }(); if slow { t.Log("slow") }`: 0,
	} {
		file, err := parser.ParseFile(token.NewFileSet(), "", "package p; func TestIt(t *testing.T) {"+body+"}", 0)
		if err != nil {
			t.Fatal(err)
		}
		if got := len(silentSkips(file)); got != want {
			t.Errorf("%s: found %d skips, want %d", body, got, want)
		}
	}
}

// goFiles lists the module's Go files.
func goFiles(t *testing.T) []string {
	t.Helper()
	return sourceFiles(t, ".go")
}

// sourceFiles lists the module's files with the given suffix, at any depth. It walks the file system
// rather than asking git, so that a new file invalidates the `go test` cache.
func sourceFiles(t *testing.T, suffix string) (files []string) {
	t.Helper()
	err := filepath.WalkDir(".", func(path string, entry fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return err
		case entry.IsDir() && (path == "dist" || path != "." && strings.HasPrefix(entry.Name(), ".")):
			return fs.SkipDir
		case entry.Type().IsRegular() && strings.HasSuffix(path, suffix):
			files = append(files, path)
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	return files
}
