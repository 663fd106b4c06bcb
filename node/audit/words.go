package audit

import (
	"cmp"
	"net/http"
	"strings"

	"vmctl/node/api"
	"vmctl/node/web"
)

// The API keeps older words than the commands. Events use those of the commands, and have the path only as a detail.
var (
	// targetCalls name the calls whose path says place. A target's name follows.
	targetCalls = map[string]string{
		"POST /v1/backup/places":               "add a backup target",
		"DELETE /v1/backup/places/{place}":     "remove the backup target",
		"PUT /v1/backup/places/{place}/plan":   "set a schedule of the backup target",
		"POST /v1/backup/places/{place}/check": "check the backup target",
		"POST /v1/backup/places/{place}/prune": "prune the backup target",
		"POST /v1/backup/places/{place}/rekey": "change the key of the backup target",
	}
	fieldWords = map[string]string{"place": "target", "plan": "schedule"}
)

// nameOfCall returns "" for a call that its method and path describe well.
func nameOfCall(r *http.Request) string {
	words := targetCalls[r.Pattern]
	if words == "" {
		return ""
	}
	return strings.TrimSpace(words + " " + sanitize(r.PathValue("place"), maxNameLen))
}

// inCommandWords returns a field as the commands call it.
func inCommandWords(f field) field {
	steps := strings.Split(f.path, ".")
	for i, step := range steps {
		steps[i] = cmp.Or(fieldWords[step], step)
	}
	f.path = strings.Join(steps, ".")

	if steps[len(steps)-1] == "role" {
		f.value = web.RoleDisplayName(api.AccountRole(f.value))
	}
	return f
}
