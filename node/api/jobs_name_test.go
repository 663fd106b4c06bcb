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
