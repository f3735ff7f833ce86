from django.contrib import admin

from billing.models import Approval
from outlast.coordinator.client import Conflict
from outlast.django import client


@admin.register(Approval)
class ApprovalAdmin(admin.ModelAdmin):
    list_display = ["question", "gid"]
    readonly_fields = ["question", "gid"]
    actions = ["approve", "refuse"]

    def has_add_permission(self, request):
        return False

    def has_delete_permission(self, request, obj=None):
        return False  # the saga would keep waiting, with its seats booked

    @admin.action(permissions=["change"])
    def approve(self, request, queryset):
        for approval in queryset:
            if self.complete(request, approval, result={"by": request.user.get_username()}):
                txn = client.get(approval.gid, wait="decided", patience_s=2)
                if txn.aborted:  # the charge follows the approval, and can be refused
                    self.message_user(request, f"The order {txn.gid} has failed: {txn.reason}", level="error")
                elif not txn.committed:
                    self.message_user(request, f"The order {txn.gid} is approved, and still pending", level="warning")

    @admin.action(permissions=["change"])
    def refuse(self, request, queryset):
        for approval in queryset:
            self.complete(request, approval, refused=f"refused by {request.user.get_username()}")

    def complete(self, request, approval, **answer):
        try:
            client.complete(approval.gid, "approval", **answer)
        except Conflict as error:  # another manager has answered, or the step has timed out
            self.message_user(request, str(error), level="error")
            return False
        return True
