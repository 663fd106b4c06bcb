package api

import (
	"context"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
)

type namingRouter struct{ Router }

func (namingRouter) GuestName(uuid string) string { return "name of " + uuid }

func TestJobNamesAGuestThatWasGivenByUUID(t *testing.T) {
	backend := panickingBackend()
	backend.Router = namingRouter{}
	r := httptest.NewRequest(http.MethodPost, "/", nil)
	r.SetPathValue("vm", "1234")
	backend.asJob("start a guest", Operate, func(http.ResponseWriter, *http.Request) {})(httptest.NewRecorder(), r)

	jobs := backend.Jobs.Finished()
	if len(jobs) != 1 || jobs[0].VM != "name of 1234" {
		t.Errorf("the finished jobs are %+v", jobs)
	}
}

type idleDrainer struct{ MaintenanceManager }

func (idleDrainer) Maintenance(context.Context, bool) (MaintenanceResult, error) {
	return MaintenanceResult{}, nil
}

func TestJobSaysWhichWayMaintenanceWent(t *testing.T) {
	backend := panickingBackend()
	backend.Drainer = idleDrainer{}
	backend.Handler().ServeHTTP(httptest.NewRecorder(), httptest.NewRequest(http.MethodPost, "/v1/node/maintenance", strings.NewReader(`{"on": false}`)))

	jobs := backend.Jobs.Finished()
	if len(jobs) != 1 || jobs[0].Operation != "end maintenance" {
		t.Errorf("the finished jobs are %+v", jobs)
	}
}

type namedSnapshots struct{ Snapshotter }

func (namedSnapshots) ShowSnapshot(context.Context, string, string) (Snapshot, error) {
	return Snapshot{Name: "first"}, nil
}

func (namedSnapshots) RemoveSnapshot(context.Context, string, string) error { return nil }

func TestJobNamesASnapshotThatWasGivenByID(t *testing.T) {
	backend := panickingBackend()
	backend.Snapshotter = namedSnapshots{}
	r := httptest.NewRequest(http.MethodDelete, "/v1/vms/web/snapshots/BEVFDZKO", nil)
	r.Header.Set(forwardedHeader, "b")
	backend.Handler().ServeHTTP(httptest.NewRecorder(), r)

	jobs := backend.Jobs.Finished()
	if len(jobs) != 1 || jobs[0].Operation != "remove snapshot first" {
		t.Errorf("the finished jobs are %+v", jobs)
	}
}

type idleAccounts struct{ AccessManager }

func (idleAccounts) RemoveAccount(Account) error { return nil }

func TestJobNamesItsAccountOnlyToAdmins(t *testing.T) {
	backend := panickingBackend()
	backend.Access = idleAccounts{}
	backend.Handler().ServeHTTP(httptest.NewRecorder(), httptest.NewRequest(http.MethodDelete, "/v1/accounts/robot", nil))

	for _, role := range []AccountRole{Look, Operate, Administer} {
		r := httptest.NewRequest(http.MethodGet, "/v1/jobs/finished", nil)
		r.Header.Set(forwardedHeader, "b")
		Caller{User: "anna", Role: role}.set(r.Header)
		answer := httptest.NewRecorder()
		backend.Handler().ServeHTTP(answer, r)

		if strings.Contains(answer.Body.String(), "robot") != (role == Administer) {
			t.Errorf("the role %s gets %s", role, answer.Body)
		}
	}
}
