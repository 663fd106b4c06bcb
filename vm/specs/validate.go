package specs

import (
	"errors"
	"fmt"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"unicode"

	"github.com/google/uuid"

	"vmctl/vm/parse"
)

// ErrBadSpec means that the user must correct the spec.
var ErrBadSpec = errors.New("bad spec")

// SpecError lists all problems found in a spec. It matches ErrBadSpec.
type SpecError struct {
	Name     string // the guest's name, if known
	Problems Problems
}

// Error formats a single problem on one line, and several problems on one line each.
func (e *SpecError) Error() string {
	head := "bad spec"
	if e.Name != "" {
		head = fmt.Sprintf("bad spec of %q", e.Name)
	}
	if len(e.Problems) == 1 {
		return head + ": " + e.Problems[0].String()
	}
	return head + ":\n  " + parse.Join(e.Problems, "\n  ")
}

// Field returns the field of all problems, or "" if they concern several.
func (e *SpecError) Field() (field string) {
	for i, problem := range e.Problems {
		if i > 0 && problem.Field != field {
			return ""
		}
		field = problem.Field
	}
	return field
}

// Reason returns the problems without their places.
func (e *SpecError) Reason() string {
	var texts []string
	for _, problem := range e.Problems {
		texts = append(texts, problem.Text)
	}
	return strings.Join(texts, "; ")
}

// Is reports whether target is ErrBadSpec.
func (e *SpecError) Is(target error) bool { return target == ErrBadSpec }

// Problems collects validation problems, so that the user sees all of them at once.
type Problems []parse.Problem

// Add appends a problem.
func (f *Problems) Add(format string, args ...any) {
	f.AddAt("", format, args...)
}

// AddAt appends a problem that a change of one field solves; see parse.Problem.
func (f *Problems) AddAt(field, format string, args ...any) {
	*f = append(*f, parse.Problem{Field: field, Text: fmt.Sprintf(format, args...)})
}

func (f *Problems) addOfNIC(number int, field, format string, args ...any) {
	*f = append(*f, parse.Problem{Place: fmt.Sprint("nic ", number), Field: field, Text: fmt.Sprintf(format, args...)})
}

// Err returns the problems of the named guest as a *SpecError, or nil if there are none.
func (f Problems) Err(name string) error {
	if len(f) == 0 {
		return nil
	}
	return &SpecError{Name: name, Problems: f}
}

// Problems checks a complete spec (see WithDefaults) against the host that will run it. It does not
// check the files that the spec names, which vm.Validate adds.
func (s Spec) Problems(host Host) Problems {
	h := host.Info()
	var f Problems
	s.checkIdentity(&f)
	s.checkMachine(&f, h)
	s.checkDisks(&f)
	s.checkSharedDisks(&f)
	s.checkNICs(&f)
	s.checkFirewall(&f)
	s.checkBoot(&f)
	s.checkBoard(&f)
	s.checkDevices(&f)
	s.checkLabels(&f)
	s.checkSlots(&f, h)
	s.checkDataPath(&f)
	s.checkVirtio(&f)
	f = append(f, s.Limits.check(s.ResourceRequirements().Memory, slices.ContainsFunc(s.NICs, func(n NIC) bool { return n.Type != NICBridge }))...)
	f = append(f, s.CloudInit.Check(len(s.NICs))...)
	s.checkProtection(&f)
	s.checkFastFailover(&f)
	s.checkDurable(&f)
	s.checkRestart(&f)
	s.checkRecovery(&f)
	return f
}

// ValidateChange checks a complete spec that replaces oldSpec. It reports only the problems that
// the change introduces, because a guest may run on a smaller host than it was created on, and its
// source files may be gone.
func (s Spec) ValidateChange(oldSpec Spec, h Host) error {
	existing := oldSpec.Problems(h)
	f := slices.DeleteFunc(s.Problems(h), func(problem parse.Problem) bool { return slices.Contains(existing, problem) })
	if len(f) == 0 {
		return s.CheckCloudInitPasses(oldSpec)
	}
	return f.Err(s.Name)
}

var (
	guestNamePattern = regexp.MustCompile(`^[a-z0-9][a-z0-9.-]{0,62}$`)
	cpuPattern       = regexp.MustCompile(`^[A-Za-z0-9_.+=,-]+$`)
)

// maxCPUModelLength is checked separately from cpuPattern, because a counted repetition would grow
// the compiled pattern to half a megabyte in every vmctl process.
const maxCPUModelLength = 512

// CheckGuestName returns a *SpecError if name is not a valid guest name. The syntax is strict because
// the name appears in process names and command lines.
func CheckGuestName(name string) error {
	if name == "" {
		return &SpecError{Problems: Problems{{Field: "name", Text: "name is missing"}}}
	}
	if !guestNamePattern.MatchString(name) || strings.Contains(name, "..") {
		return &SpecError{Problems: Problems{{Field: "name", Text: fmt.Sprintf(
			"name %q: use 1 to 63 of a-z, 0-9, '-' and '.', begin with a letter or digit, no '..'", name)}}}
	}
	return nil
}

func (s Spec) checkIdentity(f *Problems) {
	if err := CheckGuestName(s.Name); err != nil {
		*f = append(*f, err.(*SpecError).Problems...)
	}
	// The UUID is used in paths, so only the canonical form is accepted.
	if id, err := uuid.Parse(s.UUID); err != nil || id.String() != s.UUID {
		f.Add("uuid %q is not of the form 123e4567-e89b-12d3-a456-426614174000", s.UUID)
	}
}

// flagSuffix returns a suffix for error messages that names the command line flag of a spec key, if
// the flag has a different name. Otherwise it returns "".
func flagSuffix(key string) string {
	switch key {
	case "silence_seconds":
		return " (--hang-timeout)"
	case "settle_seconds":
		return " (--failback-delay)"
	}
	return ""
}

func checkPath(f *Problems, field, what, path string) {
	if path == "" {
		return
	}
	if !filepath.IsAbs(path) || len(path) > 4000 || strings.ContainsFunc(path, unicode.IsControl) {
		f.AddAt(field, "%s %q is not an absolute path", what, path)
	}
}
