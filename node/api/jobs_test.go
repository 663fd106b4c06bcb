package api

import (
	"context"
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"testing"
)

func TestJobs(t *testing.T) {
	for _, detached := range []bool{false, true} {
		backend := new(fakeBackend).backend()
		call := func(method, path string) (status int, jobs []Job) {
			response := httptest.NewRecorder()
			backend.Handler().ServeHTTP(response, httptest.NewRequest(method, path, nil))
			_ = json.Unmarshal(response.Body.Bytes(), &jobs)
			return response.Code, jobs
		}
		client, disconnect := context.WithCancel(WithCaller(t.Context(), Caller{User: "anna"}))
		r := httptest.NewRequestWithContext(client, http.MethodPost, "/", nil)
		if detached {
			r.Header.Set(DetachHeader, "1")
		}
		backend.asJob("move a disk", Administer, func(_ http.ResponseWriter, r *http.Request) {
			ReportJobProgress(r.Context(), DiskMove{VM: "web", State: DiskCopying, Progress: 0.25})
			_, jobs := call(http.MethodGet, "/v1/jobs")
			if len(jobs) != 1 || jobs[0].VM != "web" || jobs[0].User != "anna" || jobs[0].Phase != DiskCopying || jobs[0].Progress != 0.25 {
				t.Fatalf("the running jobs are %+v", jobs)
			}
			if disconnect(); (r.Context().Err() == nil) != detached {
				t.Errorf("detached %t: after the client disconnected, the job's context has the error %v", detached, r.Context().Err())
			}
			if status, _ := call(http.MethodDelete, "/v1/jobs/other"); status != http.StatusNotFound {
				t.Errorf("cancelling an unknown job returns %d", status)
			}
			if call(http.MethodDelete, "/v1/jobs/"+jobs[0].ID); r.Context().Err() == nil {
				t.Error("the job continues after it was cancelled")
			}
		})(httptest.NewRecorder(), r)
		if _, jobs := call(http.MethodGet, "/v1/jobs"); len(jobs) > 0 {
			t.Errorf("finished jobs are listed: %+v", jobs)
		}
	}
}
