//go:build long

package console

import (
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"unicode/utf16"
)

// A formSet has forms by their script and the declaration that holds them, such as "parts/power.js migrate".
type formSet map[string]bool

// notInTour gives the reason for each form that the tests of the defaults leave out.
var notInTour = map[string]string{
	"parts/factor.js enrol":           "the tour submits it, but its function has another name",
	"parts/screen.js Screen":          "TestConsole pastes text, which needs a guest with a keyboard",
	"views/account.js changePassword": "TestConsoleEveryDay submits it; it has no defaults",
	"parts/instant.js finish":         "it is offered only while disks stream, which here ends before the page shows it",
}

const scriptsDir = "../../web/pages"

var (
	// A form is submitted through its function work or attempt.
	submitFunction = regexp.MustCompile(`(?m)^ +(?:work|attempt): `)
	declaration    = regexp.MustCompile(`(?m)^(?:export )?(?:async )?(?:const|function) (\w+)`)
)

// formAfter names the form that follows the beginning of a script.
func formAfter(script, beginning string) string {
	all := declaration.FindAllStringSubmatch(beginning, -1)
	return script + " " + all[len(all)-1][1]
}

func (u tour) readScript(name string) string {
	source, err := os.ReadFile(filepath.Join(scriptsDir, name))
	must(u.t, err)
	return string(source)
}

// noteSubmittedForms asks the browser which functions have run since the previous call. A reload forgets them.
func (u tour) noteSubmittedForms() {
	var coverage struct {
		Result []struct {
			URL       string
			Functions []struct {
				FunctionName string
				Ranges       []struct{ StartOffset, Count int }
			}
		}
	}
	must(u.t, u.call("Profiler.takePreciseCoverage", object{}, &coverage))

	for _, script := range coverage.Result {
		name := strings.TrimPrefix(script.URL, "https://"+u.origin+"/")
		for _, function := range script.Functions {
			if (function.FunctionName == "work" || function.FunctionName == "attempt") && function.Ranges[0].Count > 0 {
				source := utf16.Encode([]rune(u.readScript(name)))
				u.submitted[formAfter(name, string(utf16.Decode(source[:function.Ranges[0].StartOffset])))] = true
			}
		}
	}
}

// checkAllSubmitted fails for each form of the console that the tour has not submitted, unless the site cannot have it.
func (u tour) checkAllSubmitted(impossible ...string) {
	scripts, err := fs.Glob(os.DirFS(scriptsDir), "*/*.js")
	must(u.t, err)

	for _, name := range scripts {
		source := u.readScript(name)
		for _, match := range submitFunction.FindAllStringIndex(source, -1) {
			form := formAfter(name, source[:match[0]])
			if !u.submitted[form] && notInTour[form] == "" && !slices.Contains(impossible, form) {
				u.t.Errorf("the form %s was not submitted; add it to the tour, or give a reason in notInTour", form)
			}
		}
	}
}
